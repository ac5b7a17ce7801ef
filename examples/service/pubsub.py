"""Pub/sub: billing catches up on the orders that were placed while it was down.

    python -m examples.service.pubsub

It prints::

    placed 3 orders while billing was down
    charged order 1
    charged order 2
    charged order 3
"""

from queue import SimpleQueue

from pydantic import BaseModel

from recipes.sync import Service


class Order(BaseModel):
    id: int


# In production, these two services are separate programs.
checkout = Service("checkout", namespace="examples/")
billing = Service("billing", namespace="examples/")
charged: SimpleQueue[Order] = SimpleQueue()


@billing.subscribe("orders", group="billing", replay=True, timeout=60)
def charge(order: Order) -> None:
    charged.put(order)


if __name__ == "__main__":
    for number in (1, 2, 3):
        # Publishing needs no start. Events with the same key are handled in order.
        checkout.publish("orders", Order(id=number), key="ada")
    print("placed 3 orders while billing was down")

    with billing:
        for _ in range(3):
            print("charged order", charged.get(timeout=30).id)
