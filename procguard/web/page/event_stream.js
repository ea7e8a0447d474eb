// A client for server-sent events. It uses fetch because EventSource neither exposes the HTTP status nor keeps
// the last event ID across every kind of disconnection.

const RETRY_S_MIN = 0.25;
const RETRY_S_MAX = 5;
const SILENCE_S_MAX = 40; // the server sends a comment every 15 s

export class EventStream {
  /**
   * The callbacks in `on`: `event(kind, data)` receives parsed JSON, and `open(response)` a new connection.
   * `lost(reason, status)` is called for each failed attempt, with status 0 if there was no response.
   * `none()` is called if the server has no event stream.
   */
  constructor(url, on) {
    this.url = url;
    this.on = on;
    this.lastId = "";
    this.retry_s = RETRY_S_MIN;
    this.wake = () => {};
  }

  async run() {
    while (!this.isClosed) {
      await this.read();
      await new Promise((resolve) => {
        this.wake = resolve;
        setTimeout(resolve, this.retry_s * 1000 * (0.75 + Math.random() / 2));
      });
      this.retry_s = Math.min(this.retry_s * 1.6, RETRY_S_MAX);
    }
  }

  /** Reconnect immediately, for example when the tab becomes visible or the network returns. */
  retryNow() {
    this.retry_s = RETRY_S_MIN;
    this.wake();
  }

  async read() {
    const stop = new AbortController();
    let silence = setTimeout(() => stop.abort(), SILENCE_S_MAX * 1000);
    try {
      const headers = { Accept: "text/event-stream", ...(this.lastId && { "Last-Event-ID": this.lastId }) };
      const response = await fetch(this.url, { headers, signal: stop.signal, cache: "no-store" });
      if (!response.ok) {
        this.on.lost(await reasonOf(response), response.status);
        return;
      }
      if (response.status === 204) { // as with EventSource, 204 means that the client must not reconnect
        this.isClosed = true;
        this.on.none();
        return;
      }
      this.on.open(response);
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let rest = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) break;
        clearTimeout(silence);
        silence = setTimeout(() => stop.abort(), SILENCE_S_MAX * 1000);
        const blocks = (rest + value).split("\n\n");
        rest = blocks.pop();
        for (const block of blocks) this.take(block);
        this.retry_s = RETRY_S_MIN;
      }
      this.on.lost("the server closed the connection", 0);
    } catch (error) {
      this.on.lost(stop.signal.aborted ? "the server is not responding" : "the server cannot be reached", 0);
      if (!(error instanceof TypeError || error.name === "AbortError")) console.warn(error);
    } finally {
      clearTimeout(silence);
    }
  }

  take(block) {
    let kind = "message";
    let data = "";
    for (const line of block.split("\n")) {
      if (line.startsWith("data: ")) data += line.slice(6);
      else if (line.startsWith("event: ")) kind = line.slice(7);
      else if (line.startsWith("id: ")) this.lastId = line.slice(4);
    }
    if (data) this.on.event(kind, JSON.parse(data));
  }
}

/** Return the message of an error response. */
export async function reasonOf(response) {
  try {
    const { error } = await response.json();
    return [error.what, error.why, error.remedy].filter(Boolean).join("; ");
  } catch {
    return `the server returned ${response.status} ${response.statusText}`.trim();
  }
}
