"""Runs in a pod, connected as the guide shows: writes numbered keys, and prints what became of each."""

import itertools
import time

from recipes.client.transport.tls import Tls
from recipes.errors import ClientError
from recipes.sync import Client

tls = Tls(ca="/shop/members-ca.crt", cert="/shop/client.crt", key="/shop/client.key")
with Client([f"https://kvserver-{number}.kvserver-members:2379" for number in range(3)], tls=tls) as kv:
    for number in itertools.count():
        try:
            kv.put(f"n/{number}", "")
        except ClientError as error:
            print("failed", number, repr(error), flush=True)
        else:
            print(f"n/{number}", flush=True)
        time.sleep(0.05)
