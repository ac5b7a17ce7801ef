# The security contexts satisfy the "restricted" level of the Pod Security Standards.
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop
  labels: {step: prepare}
data:
  KVCTL_ENDPOINTS: >-
    https://kvserver-0.kvserver-members:2379,
    https://kvserver-1.kvserver-members:2379,
    https://kvserver-2.kvserver-members:2379
  KVCTL_CACERT: /certificate/members-ca.crt
  KVCTL_CERT: /certificate/client.crt
  KVCTL_KEY: /certificate/client.key
---
# Wait for this job before you apply the Deployments. It fails if a plan warns or needs a decision.
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-prepare
  labels: {step: prepare}
spec:
  backoffLimit: 0
  template:
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      restartPolicy: Never
      initContainers:
        - name: migrate
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [alembic, upgrade, head]
          envFrom: [{secretRef: {name: shop-database}}]
        - name: prices
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [kvctl, config, publish, config/pricing-git, prices.json, --if-changed]
          envFrom: [{configMapRef: {name: shop}}]
          volumeMounts: [{name: certificate, mountPath: /certificate, readOnly: true}]
      containers:
        - name: plan
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [kvctl, plan, --strict, "shop.web:svc"]
          envFrom: [{configMapRef: {name: shop}}, {secretRef: {name: shop-database}}]
          volumeMounts: [{name: certificate, mountPath: /certificate, readOnly: true}]
        - name: plan-pricing
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [kvctl, plan, --strict, "pricing:svc"]
          envFrom: [{configMapRef: {name: shop}}]
          volumeMounts: [{name: certificate, mountPath: /certificate, readOnly: true}]
      volumes: [{name: certificate, secret: {secretName: shop-kvserver}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-web
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop-web}
  template:
    metadata:
      labels: {app: shop-web}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8000"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 45
      containers:
        - name: web
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [uvicorn, "shop.web:app", --host=0.0.0.0, --port=8000]
          envFrom: [{configMapRef: {name: shop}}, {secretRef: {name: shop-database}}]
          volumeMounts:
            - {name: certificate, mountPath: /certificate, readOnly: true}
            - {name: cache, mountPath: /app/cache}
          startupProbe: # uvicorn listens only once the settings are read
            httpGet: {path: /health/live, port: 8000}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /health/live, port: 8000}
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /health/ready, port: 8000}
            timeoutSeconds: 10
          lifecycle: # keep serving until a Service or an Ingress has stopped sending requests
            preStop:
              exec: {command: [sleep, "5"]}
      volumes:
        - {name: certificate, secret: {secretName: shop-kvserver}}
        - {name: cache, emptyDir: {}} # outlasts a restart of the container
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  replicas: 2
  minReadySeconds: 10 # stops a rollout whose handlers fail right after their start
  selector:
    matchLabels: {app: shop-worker}
  template:
    metadata:
      labels: {app: shop-worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 45 # running jobs finish first
      containers:
        - name: worker
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [kvctl, serve, "shop.service:svc", --probes=9464]
          startupProbe: # the port opens once the application is imported
            httpGet: {path: /livez, port: 9464}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: 9464}
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /readyz, port: 9464}
            timeoutSeconds: 10
          envFrom: [{configMapRef: {name: shop}}, {secretRef: {name: shop-database}}]
          volumeMounts:
            - {name: certificate, mountPath: /certificate, readOnly: true}
            - {name: cache, mountPath: /app/cache}
      volumes:
        - {name: certificate, secret: {secretName: shop-kvserver}}
        - {name: cache, emptyDir: {}} # outlasts a restart of the container
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pricing
spec:
  replicas: 2
  selector:
    matchLabels: {app: pricing}
  template:
    metadata:
      labels: {app: pricing}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8000"}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 45
      containers:
        - name: pricing
          image: registry.example.com/shop:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [uvicorn, "pricing:app", --host=0.0.0.0, --port=8000]
          envFrom: [{configMapRef: {name: shop}}]
          volumeMounts:
            - {name: certificate, mountPath: /certificate, readOnly: true}
            - {name: cache, mountPath: /app/cache}
          startupProbe: # uvicorn listens only once the settings are read
            httpGet: {path: /health/live, port: 8000}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /health/live, port: 8000}
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /health/ready, port: 8000}
            timeoutSeconds: 10
      volumes:
        - {name: certificate, secret: {secretName: shop-kvserver}}
        - {name: cache, emptyDir: {}} # outlasts a restart of the container
