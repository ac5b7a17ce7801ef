// One event stream per browser, shared by all tabs, because browsers allow only six connections per server.
//
// It runs as a shared worker. Without shared workers, each page creates its own Stream.

export class Stream {
  constructor() {
    this.readers = new Map(); // subscriber -> its view
    this.url = "";
    this.source = null;
  }

  // look is {view, digest, who}, or null for a hidden page. The digest identifies the displayed content.
  set(tell, look) {
    if (look) this.readers.set(tell, { ...look, isNew: true });
    else this.readers.delete(tell);
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.connect(), 20);
  }

  connect() {
    const looks = [...this.readers.values()];
    const wanted = JSON.stringify([...new Set(looks.map((look) => `${look.who}\n${look.view}`))].sort());
    // A new subscriber may have missed earlier updates, so everything is resent.
    if (wanted === this.wanted && !looks.some((look) => look.isNew)) return;
    this.wanted = wanted;
    this.source?.close();
    this.source = null;
    if (!looks.length) return;
    const views = new Map();
    for (const look of looks) {
      // Only a freshly loaded view with a single subscriber can skip the resend.
      views.set(look.view, look.isNew && !views.has(look.view) ? look.digest : "old");
      look.isNew = false;
    }
    const query = new URLSearchParams([...views].map(([view, digest]) => ["view", `${digest}:${view}`]));
    this.source = new EventSource(new URL(`../events?${query}`, import.meta.url));
    this.source.onopen = () => this.all({ connected: true });
    this.source.onerror = () => this.explain(this.source);
    this.source.onmessage = ({ data }) => {
      const change = JSON.parse(data);
      if (change.signedOut) {
        this.source.close();
        this.all(change);
      }
      for (const [tell, look] of this.readers) if (look.view === change.view) tell(change);
    };
  }

  // A stream that was refused is closed for good, and does not reveal the status of the response. So ask again.
  async explain(source) {
    const isRefused = source.readyState === EventSource.CLOSED;
    const answer = isRefused && (await fetch(source.url, { method: "HEAD" }).catch(() => null));
    if (source === this.source) this.all(answer?.status === 401 ? { signedOut: true } : { connected: false });
  }

  all(message) {
    for (const tell of this.readers.keys()) tell(message);
  }
}

if (typeof SharedWorkerGlobalScope !== "undefined") {
  const stream = new Stream();
  self.onconnect = ({ ports: [port] }) => {
    const tell = (message) => port.postMessage(message);
    port.onmessage = ({ data }) => stream.set(tell, data);
  };
}
