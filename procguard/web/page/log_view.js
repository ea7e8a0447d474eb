// Streams a worker's output as colored text, keeping a limited number of lines.

import { Component, html } from "./vendor/htm-preact.js";
import { reasonOf } from "./event_stream.js";
import { amount, clean, count } from "./format.js";
import { linesOf, TerminalText } from "./terminal_text.js";

const LINES_MAX = 5000;
const FIRST_BYTES = 128 << 10;
const PART_BYTES_MAX = 256 << 10;
const BEHIND_BYTES_MAX = 1 << 20; // skip ahead if the view falls this far behind the output
const FOLLOW_S = 20;
const RETRY_MS = 1000;
const END_PIXELS = 24;

/** Render styled pieces of terminal text into `line`, without interpreting HTML. */
function fill(line, pieces) {
  line.replaceChildren(...pieces.map(([text, style]) => {
    if (!style) return text;
    const span = document.createElement("span");
    span.textContent = text;
    for (const name of ["bold", "dim", "italic", "underline", "inverse"]) if (style[name]) span.classList.add(name);
    paint(span, "color", style.color);
    paint(span, "background", style.background);
    return span;
  }));
}

function paint(span, property, color) {
  if (color === undefined || color === null) return;
  span.style[property] = typeof color === "number" ? `var(--ansi-${color})` : color;
}

function newLine(pieces) {
  const line = document.createElement("div");
  fill(line, pieces);
  return line;
}

/** A static block of terminal text, such as the end of stderr in a failure report. */
export class TerminalBlock extends Component {
  componentDidMount() {
    this.base.replaceChildren(...linesOf(this.props.text).slice(-LINES_MAX).map(newLine));
    this.base.scrollTop = this.base.scrollHeight;
  }

  shouldComponentUpdate() {
    return false;
  }

  render({ label }) {
    return html`<div class="terminal" tabindex="0" role="region" aria-label=${label}></div>`;
  }
}

/**
 * Follows `stream` of worker `id`, and scrolls to the end unless the user has scrolled up. The component's key must
 * include both props. `whenEmpty()` is called if the log is empty.
 */
export class LogView extends Component {
  state = { isFollowing: true, news: 0, trouble: "", isEmpty: false };

  componentDidMount() {
    this.terminal = new TerminalText();
    this.lines = this.base.querySelector(".terminal");
    this.last = null;
    this.stop = new AbortController();
    this.lines.addEventListener("scroll", this.onScroll, { passive: true });
    this.sizes = new ResizeObserver(() => this.state.isFollowing && this.scrollToEnd());
    this.sizes.observe(this.lines);
    this.follow();
  }

  componentWillUnmount() {
    this.stop.abort();
    this.sizes.disconnect();
  }

  get isAtEnd() {
    const { scrollHeight, scrollTop, clientHeight } = this.lines;
    return scrollHeight - scrollTop - clientHeight < END_PIXELS;
  }

  scrollToEnd() {
    this.lines.scrollTop = this.lines.scrollHeight;
  }

  onScroll = () => {
    const isFollowing = this.isAtEnd;
    if (isFollowing !== this.state.isFollowing) this.setState({ isFollowing, news: 0 });
  };

  toEnd = () => {
    this.trim();
    this.scrollToEnd();
    this.setState({ isFollowing: true, news: 0 });
  };

  async follow() {
    let offset = null;
    while (!this.stop.signal.aborted) {
      if (!this.state.isFollowing && this.lines.childElementCount > 2 * LINES_MAX) {
        await this.pause();
        continue;
      }
      const part = await this.read(offset);
      if (!part) {
        await this.pause();
        continue;
      }
      const isBehind = part.end - part.next_offset > BEHIND_BYTES_MAX;
      if (offset !== null && part.offset > offset) this.addNote(`… ${amount(part.offset - offset)} no longer retained …`);
      this.add(part.text);
      if (isBehind) this.addNote(`… ${amount(part.end - part.next_offset - FIRST_BYTES)} skipped: output is too fast to display …`);
      offset = isBehind ? part.end - FIRST_BYTES : part.next_offset;
      this.setState({ trouble: "", isEmpty: part.end === 0 });
      if (part.end === 0) this.props.whenEmpty();
    }
  }

  pause() {
    return new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }

  /** Wait for the next part of the log. Returns null if the request fails. */
  async read(offset) {
    const { id, stream } = this.props;
    const which = offset === null ? `tail=${FIRST_BYTES}` : `offset=${offset}&limit=${PART_BYTES_MAX}&follow=${FOLLOW_S}`;
    try {
      const response = await fetch(`api/workers/${encodeURIComponent(id)}/logs?stream=${stream}&${which}`, {
        headers: { Accept: "application/json" }, cache: "no-store", signal: this.stop.signal,
      });
      if (response.ok) return await response.json();
      this.setState({ trouble: clean(await reasonOf(response)) });
    } catch (error) {
      if (error.name !== "AbortError") this.setState({ trouble: "the server cannot be reached; trying again" });
    }
    return null;
  }

  /** Append a note that some output is missing. */
  addNote(text) {
    const isFollowing = this.state.isFollowing && this.isAtEnd;
    const line = newLine([[text, null]]);
    line.className = "remark";
    this.lines.append(line);
    this.last = null;
    this.terminal = new TerminalText(); // do not continue a partial line after the note
    if (isFollowing) this.scrollToEnd();
  }

  add(text) {
    if (!text) return;
    const [done, begun] = this.terminal.feed(text);
    const isFollowing = this.state.isFollowing && this.isAtEnd; // the user may have scrolled up since the last scroll event
    const fresh = document.createDocumentFragment();
    for (const pieces of done.slice(-LINES_MAX)) {
      if (this.last) fill(this.last, pieces);
      else fresh.append(newLine(pieces));
      this.last = null;
    }
    if (this.last) fill(this.last, begun);
    else if (begun.length) fresh.append((this.last = newLine(begun)));
    this.lines.append(fresh);
    if (isFollowing) {
      this.trim();
      this.scrollToEnd();
    } else this.setState({ news: this.state.news + done.length });
  }

  trim() {
    for (let more = this.lines.childElementCount - LINES_MAX; more > 0; more -= 1) this.lines.firstChild.remove();
  }

  render({ stream }, { isFollowing, news, trouble, isEmpty }) {
    return html`<div class="log">
      ${trouble && html`<p class="trouble" role="status">${trouble}</p>`}
      ${isEmpty && !trouble && html`<p class="empty">Nothing has been written to ${stream} yet</p>`}
      <${Lines} label=${stream} />
      ${!isFollowing && html`<button class="to-end" onClick=${this.toEnd}>
        Paused${news ? ` · ${count(news)} new line${news === 1 ? "" : "s"}` : ""} · follow ↓</button>`}
    </div>`;
  }
}

/** The container that `LogView` fills directly, bypassing rendering. */
class Lines extends Component {
  shouldComponentUpdate() {
    return false;
  }

  render({ label }) {
    return html`<div class="terminal" tabindex="0" role="log" aria-live="off" aria-label=${label}></div>`;
  }
}
