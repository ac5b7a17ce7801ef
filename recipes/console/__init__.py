"""The console: a cluster in a browser, for people who would rather look than type.

A web application that is an ordinary client of the cluster. So it works with kvserver and with genuine etcd, and runs
in a process of its own: no page delays the cluster.

- ``server`` listens and stops; ``options`` says where, and what is allowed;
- ``handlers`` stand between HTTP and pages: who may ask, forms, errors, the stream of events of a browser;
- ``visitors``: who is signed in, each with a client of their own;
- ``pages``: what each page reads, and what its form does: functions from a
  :class:`~recipes.console.request_context.Visit` to a :class:`~recipes.console.request_context.Page`;
- ``live`` renders the pages that somebody looks at again when what they show has changed;
- ``monitor``: the members' state over the last minutes; ``concerns`` says what of it needs attention;
- ``wording``, ``addresses``, ``charts``: numbers, times and names as people read them, links, lines.

A page is rendered on the server. The parts that a template marks with ``{% apply region("name") %}`` are sent again
when they change, and the browser puts them in place (``static/morph.js``). So each page is written once, and works
without scripts too.
"""
