// The small charts in each table row: recent heartbeat ages and uptime history. They update without
// re-rendering, and only while they are in the viewport.

import { Component, h } from "./vendor/htm-preact.js";
import { now } from "./clock.js";
import { span } from "./format.js";
import { BEATS_SHOWN_S, beatListeners, store } from "./store.js";
import { historyOf } from "./timeline.js";

const WIDTH = 60;
const HEIGHT = 16;
const HISTORY_MINUTES = [2, 5, 15, 60];
const HISTORY_EVERY_MS = 5000;
const SHORTEST_PERCENT = 2.5; // so that a failure of milliseconds can be seen

/** The time span of the uptime history in minutes: enough to cover the guard's uptime, and at most an hour. */
export function historyMinutes() {
  const age_s = now() - (store.guard?.started_at ?? now());
  return HISTORY_MINUTES.find((minutes) => age_s < minutes * 60) ?? HISTORY_MINUTES.at(-1);
}

const visible = new Set();
const watcher = new IntersectionObserver((changes) => {
  for (const { target, isIntersecting } of changes) {
    if (isIntersecting) {
      visible.add(target.picture);
      target.picture.draw();
    } else visible.delete(target.picture);
  }
}, { rootMargin: "100px" });

/** A component that tracks its visibility. `draw()` is called when it enters the viewport. */
export class VisibilityAware extends Component {
  componentDidMount() {
    this.base.picture = this;
    watcher.observe(this.base);
  }

  componentWillUnmount() {
    watcher.unobserve(this.base);
    visible.delete(this);
  }

  get isVisible() {
    return visible.has(this);
  }
}

class Picture extends VisibilityAware {
  shouldComponentUpdate(next) {
    this.props = next;
    return false;
  }
}

/** A chart of the heartbeat age over the last minute. Its full height is the heartbeat timeout. */
export class Beats extends Picture {
  draw() {
    const beats = store.beats.get(this.props.id);
    if (!beats) return;
    const most = store.lighthouse?.snapshot?.settings.heartbeat_timeout_s || 1;
    const x = (at) => (WIDTH * (1 - (store.jobsAt - at) / BEATS_SHOWN_S)).toFixed(1);
    const y = (age) => (HEIGHT - 1 - Math.min(1, age / most) * (HEIGHT - 2)).toFixed(1);
    this.base.firstChild.firstChild.setAttribute("points", beats.map(([at, age]) => `${x(at)},${y(age)}`).join(" "));
    const age = beats.at(-1)[1];
    const isLate = age > most / 3;
    this.base.lastChild.textContent = isLate ? span(age) : "";
    this.base.classList.toggle("late", isLate);
  }

  render() {
    return h("span", { class: "beats" },
      h("svg", { width: WIDTH, height: HEIGHT, viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "aria-hidden": "true" },
        h("polyline", {})),
      h("span", {}));
  }
}

/** A colored band that shows when the worker was running. */
export class History extends Picture {
  draw() {
    const to = now();
    const length = historyMinutes() * 60;
    const from = to - length;
    const events = eventsOf(this.props.row.id);
    const stops = [];
    let end = 0;
    for (const [start, stop, tone] of historyOf(this.props.row, events, from, to)) {
      const least = tone === "bad" ? SHORTEST_PERCENT : 0;
      const x = Math.max(end, Math.min(((start - from) / length) * 100, 100 - least));
      const width = ((stop - from) / length) * 100 - x;
      const until = Math.min(100, x + Math.max(width, least));
      if (until <= x) continue;
      if (x > end) stops.push(`transparent ${end}% ${x}%`);
      stops.push(`var(--band-${tone}) ${x}% ${until}%`);
      end = until;
    }
    if (end < 100) stops.push(`transparent ${end}% 100%`);
    const band = `linear-gradient(to right, ${stops.join(", ")})`;
    if (band !== this.band) this.base.style.backgroundImage = this.band = band;
  }

  render() {
    return h("span", { class: "history", "aria-hidden": "true" });
  }
}

let indexed = null;
let byWorker = new Map();

function eventsOf(id) {
  if (indexed !== store.events) {
    indexed = store.events;
    byWorker = new Map();
    for (const event of indexed) {
      if (!byWorker.has(event.worker_id)) byWorker.set(event.worker_id, []);
      byWorker.get(event.worker_id).push(event);
    }
  }
  return byWorker.get(id) ?? [];
}

const drawAll = (kind) => {
  for (const picture of visible) if (picture instanceof kind) picture.draw();
};
beatListeners.add(() => drawAll(Beats));
setInterval(() => drawAll(History), HISTORY_EVERY_MS);

/** Redraw the uptime bands immediately, for example after a worker has started or exited. */
export const drawHistories = () => drawAll(History);
