import { rate, timeOfDay } from "../lib/format.js";
import { html } from "../preact.js";

const MIN_SPAN_MS = 10_000;

/** Draws rates, which are `{ unixMs, perSecond }`. Calls `onPoint` with the index under the pointer, or null. */
export function RateChart({ rates, pointed, onPoint }) {
  if (rates.length === 0) return html`<div class="chart" />`;

  const end = rates.at(-1).unixMs;
  const start = Math.min(rates[0].unixMs, end - MIN_SPAN_MS);
  const highest = Math.max(...rates.map(({ perSecond }) => perSecond), 1);
  const step = 10 ** Math.floor(Math.log10(highest));
  const top = Math.ceil(highest / step) * step;

  // The picture is a square of side 1, which is stretched.
  const xs = rates.map(({ unixMs }) => (unixMs - start) / (end - start));
  const line = rates.map(({ perSecond }, index) => `${xs[index]},${1 - perSecond / top}`).join(" ");

  function point({ currentTarget, clientX }) {
    const { left, width } = currentTarget.getBoundingClientRect();
    const distances = xs.map((x) => Math.abs(x - (clientX - left) / width));
    onPoint(distances.indexOf(Math.min(...distances)));
  }

  return html`
    <div class="chart" role="img" aria-label="Writes per second in the last two minutes">
      <p class="rates"><span>${rate(top)}</span><span>0</span></p>
      <svg viewBox="0 0 1 1" preserveAspectRatio="none" onPointerMove=${point} onPointerLeave=${() => onPoint(null)}>
        <path class="grid" d="M0 0H1M0 .5H1M0 1H1" />
        <polygon points="${xs[0]},1 ${line} 1,1" />
        <polyline points=${line} />
        ${rates[pointed] && html`<path class="cursor" d="M${xs[pointed]} 0V1" />`}
      </svg>
      <p class="times">${[start, (start + end) / 2, end].map((unixMs) => html`<span>${timeOfDay(unixMs)}</span>`)}</p>
    </div>
  `;
}
