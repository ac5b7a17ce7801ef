x-app: &app
  build: {context: ., dockerfile: Containerfile}
  environment:
    KVCTL_ENDPOINTS: store:2379
    DATABASE_URL: postgresql+psycopg://shop:${DATABASE_PASSWORD:?}@database/shop
  depends_on:
    migrate: {condition: service_completed_successfully}
    store: {condition: service_healthy}
  restart: unless-stopped
  stop_grace_period: 45s # running jobs finish first

services:
  migrate:
    <<: *app
    command: [alembic, upgrade, head]
    depends_on:
      database: {condition: service_healthy}
    restart: "no"
  web:
    <<: *app
    command: [uvicorn, "shop.web:app", --host=0.0.0.0, --port=8000]
    ports: ["127.0.0.1:8000:8000"]
    healthcheck: &web-is-ready # without one, "up --wait" does not wait for the port
      test:
        - CMD
        - python
        - -c
        - import urllib.request as r; r.urlopen('http://127.0.0.1:8000/health/ready')
      interval: 5s
      start_period: 60s
  worker:
    <<: *app
    command: [kvctl, serve, "shop.service:svc", --probes=9464]
    healthcheck:
      test:
        [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/readyz')"]
      interval: 5s
      start_period: 60s
  prices:
    <<: *app
    command: [kvctl, config, publish, config/pricing-git, prices.json, --if-changed]
    restart: "no"
  pricing:
    <<: *app
    command: [uvicorn, "pricing:app", --host=0.0.0.0, --port=8000]
    environment:
      KVCTL_ENDPOINTS: store:2379
    depends_on:
      prices: {condition: service_completed_successfully}
    healthcheck: *web-is-ready
  database:
    image: postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${DATABASE_PASSWORD:?}
    volumes: ["database:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, pg_isready, --host=127.0.0.1, --username=shop]
      interval: 5s
      start_period: 60s
  store:
    build: {context: ., dockerfile: Containerfile}
    command:
      - kvserver
      - --data-dir=/data
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://store:2379
    volumes: ["store:/data"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, kvctl, endpoint, health]
      interval: 5s

volumes:
  database:
  store:
