"""Start the service in each gunicorn worker."""


def post_worker_init(worker):
    from shop import svc

    svc.start()
