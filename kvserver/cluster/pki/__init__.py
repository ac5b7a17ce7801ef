"""The cluster's own PKI: certificate signing, renewal and revocation.

Start with ``signer.py``.
"""
