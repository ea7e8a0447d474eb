// The server's current time, and a component that shows a continuously updated age.
//
// The clock stops while the connection is lost, so that stale data does not look current.

import { Component, h } from "./vendor/htm-preact.js";
import { span } from "./format.js";

const SKEW_S_MIN = 1.5; // a server's Date header is in whole seconds

let skew_s = 0;
let stoppedAt = null;

/** Unix seconds, by the server's clock. */
export function now() {
  return stoppedAt ?? Date.now() / 1000 + skew_s;
}

/** Estimate the clock skew from a response's Date header. */
export function setServerTime(date) {
  const theirs = Date.parse(date) / 1000 + 0.5;
  const difference = theirs - Date.now() / 1000;
  if (Number.isFinite(difference)) skew_s = Math.abs(difference) > SKEW_S_MIN ? difference : 0;
}

export function stopClock() {
  stoppedAt ??= now();
}

export function startClock() {
  stoppedAt = null;
  tick();
}

const ages = new Set();

function tick() {
  for (const age of ages) age.show();
}

setInterval(tick, 1000);

/** The time `since` or `until` a server timestamp, such as "12 s". It updates without re-rendering. */
export class Age extends Component {
  componentDidMount() {
    ages.add(this);
    this.show();
  }

  componentWillUnmount() {
    ages.delete(this);
  }

  shouldComponentUpdate(next) {
    if (next.since !== this.props.since || next.until !== this.props.until) {
      this.props = next;
      this.show();
    }
    return false;
  }

  show() {
    const { since, until } = this.props;
    const text = span(Math.max(0, until ? until - now() : now() - since), true);
    if (text !== this.text) this.base.textContent = this.text = text;
  }

  render() {
    return h("span", { class: "age" });
  }
}
