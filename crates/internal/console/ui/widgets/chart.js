import { rate, timeOfDay } from "../lib/format.js";
import { html, useLayoutEffect, useRef } from "../preact.js";

const HEIGHT = 84;
const MIN_SPAN_MS = 10_000;

/** Draws rates, which are `{ unixMs, perSecond }`. Calls `onPoint` with the index under the pointer, or null. */
export function RateChart({ rates, onPoint }) {
  const container = useRef();
  const plot = useRef();

  useLayoutEffect(() => {
    const element = container.current;
    // A canvas can't use CSS variables, so its colours are read from properties of the container.
    const color = (property) => () => getComputedStyle(element)[property];
    const axis = {
      stroke: color("color"),
      font: `10px ${getComputedStyle(element).fontFamily}`,
      ticks: { show: false },
    };
    const options = {
      width: element.clientWidth,
      height: HEIGHT,
      ms: 1,
      padding: [6, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: {
        x: { range: (_plot, first, last) => [Math.min(first, last - MIN_SPAN_MS), last] },
        y: { range: (_plot, _min, max) => [0, Math.max(max * 1.1, 1)] },
      },
      axes: [
        { ...axis, size: 18, gap: 4, space: 90, grid: { show: false }, values: (_, times) => times.map(timeOfDay) },
        {
          ...axis,
          size: 42,
          space: 22,
          grid: { stroke: color("borderTopColor"), width: 1 },
          values: (_, ys) => ys.map(rate),
        },
      ],
      series: [
        {},
        { stroke: color("borderLeftColor"), fill: color("borderRightColor"), width: 1.5, points: { show: false } },
      ],
      hooks: { setCursor: [({ cursor }) => onPoint(cursor.idx)] },
    };
    plot.current = new globalThis.uPlot(options, [[], []], element);
    const observer = new ResizeObserver(() => plot.current.setSize({ width: element.clientWidth, height: HEIGHT }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      plot.current.destroy();
    };
  }, []);

  useLayoutEffect(() => {
    plot.current.setData([rates.map(({ unixMs }) => unixMs), rates.map(({ perSecond }) => perSecond)]);
  }, [rates]);

  return html`<div class="chart" ref=${container} role="img" aria-label="Writes per second in the last two minutes" />`;
}
