// Renders the timeline, newest first: failures with their impact on the job, and other events.

import { Component, html } from "./vendor/htm-preact.js";
import { counted, span, timeOfDay } from "./format.js";
import { folded } from "./timeline.js";

/** Return short phrases that describe the consequences of a failure. */
export function effects({ incident, accounted, back_s, after }) {
  return accounted?.cost ?? [
    after,
    back_s !== null && `restarted after ${span(back_s)}`,
    incident?.told_count > 0 && `${counted(incident.told_count, "peer")} notified`,
    incident && incident.next_step_s !== null && `next step after ${span(incident.next_step_s)}`,
    incident?.steps_lost > 0 && `${counted(incident.steps_lost, "step")} retried`,
    incident && incident.healed_s !== null && `healed in ${span(incident.healed_s)}`,
  ].filter(Boolean);
}

function Entry({ entry, isOpen, open }) {
  const time = html`<time>${timeOfDay(entry.at)}</time>`;
  if (entry.kind === "event") {
    return html`<li class="event">${time}<p>${entry.who && html`<b>${entry.who}</b>${" "}`}${entry.text}</p></li>`;
  }
  const did = effects(entry);
  const times = entry.earlier.length + 1;
  return html`<li class=${`${entry.kind}${isOpen ? " open" : ""}`}>${time}
    <button data-key=${entry.key} onClick=${() => open(entry.key)}>
      <b>${entry.title ?? entry.name}</b>${!entry.title && (entry.kind === "departure" ? " left" : " failed")}${times > 1 && html`<span class="times">${" "}${times} times since ${timeOfDay(entry.earlier.at(-1).at)}</span>`}
      <span class="cause">${entry.text}</span>
      ${did.length > 0 && html`<span class="effects">${did.join("\u00a0· ")}</span>`}
    </button></li>`;
}

export class Timeline extends Component {
  state = { isFailuresOnly: false };

  shouldComponentUpdate(next, state) {
    const { entries, opened } = this.props;
    return entries !== next.entries || opened !== next.opened || state !== this.state;
  }

  render({ entries, opened, open, hasGuard }, { isFailuresOnly }) {
    const all = folded(entries);
    const shown = isFailuresOnly ? all.filter((entry) => entry.kind !== "event") : all;
    const isOpen = (entry) => entry.key === opened || entry.earlier?.some((one) => one.key === opened);
    return html`<section class="timeline" aria-labelledby="timeline-title">
      <header><h2 id="timeline-title">Events</h2>
        ${hasGuard && html`<label class="switch"><input type="checkbox" checked=${isFailuresOnly}
          onChange=${() => this.setState({ isFailuresOnly: !isFailuresOnly })} />Failures only</label>`}</header>
      ${shown.length
        ? html`<ol>${shown.map((entry) => html`<${Entry} key=${entry.key} entry=${entry} open=${open} isOpen=${isOpen(entry)} />`)}</ol>`
        : html`<p class="empty">${isFailuresOnly || !hasGuard ? "No failures" : "No events yet"}</p>`}
    </section>`;
  }
}
