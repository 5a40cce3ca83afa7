// Time series charts, drawn by uPlot (see vendor/README.md).
//
// A canvas is invisible to screen readers, so each chart also has a legend with the latest values as text, and a
// description with the range of each series.

import { card } from "./components.js";
import { h, patch } from "./dom.js";
import { formatClock, formatDay, formatMinute } from "./format.js";

const FONT_SIZE = 11;
// The possible distances between the ticks of the time axis, up to 30 days.
const TIME_STEPS_MS = [
  1, 2, 3, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 10800, 21600, 86400, 604800, 2592000,
].map((s) => s * 1000);

/**
 * A card with a chart. The other properties of `config` are:
 * - `times`: the x values, in milliseconds. The x axis covers at least `minSpanMs`.
 * - `series`: a list of { label, values, color, dashed, stepped, filled }. `color` names a `--series-*` token. A null
 *   value is a gap.
 * - `format`: formats a value.
 * - `minTop`: the y axis reaches at least this value. Its ticks are round multiples of `unit(top)`.
 * - `placeholder`: the text to show while there are no values.
 */
export const chartCard = ({ part, title, aside, ...config }) =>
  card({ part, title, aside }, h("time-chart", { properties: { config: { title, ...config } } }));

const isPresent = (value) => value !== null && value !== undefined;

function describe({ title, times, series, format }) {
  const ranges = series.map(({ label, values }) => {
    const present = values.filter(isPresent);
    if (!present.length) return `${label}: no data.`;
    const [latest, lowest, highest] = [present.at(-1), Math.min(...present), Math.max(...present)].map(format);
    return `${label}: latest ${latest}, lowest ${lowest}, highest ${highest}.`;
  });
  return `${title} from ${formatClock(times[0])} to ${formatClock(times.at(-1))}. ${ranges.join(" ")}`;
}

// Returns up to five round values from zero to at least the highest value.
function yTicks({ series, minTop, unit = () => 1 }) {
  const top = Math.max(minTop, ...series.flatMap(({ values }) => values.filter(isPresent)));
  const magnitude = unit(top) * 10 ** Math.floor(Math.log10(top / unit(top) / 4));
  const step = magnitude * [1, 2, 2.5, 5, 10].find((factor) => factor * magnitude * 4 >= top * 0.999);
  return Array.from({ length: Math.ceil((top * 0.999) / step) + 1 }, (_, index) => index * step);
}

class TimeChart extends HTMLElement {
  #config;
  #plot = null;
  #legend = document.createElement("div");
  #canvas = document.createElement("div");
  #placeholder = document.createElement("p");
  #resizeObserver = new ResizeObserver(() => this.#plot?.setSize(this.#size()));

  connectedCallback() {
    this.#legend.className = "chart-legend";
    this.#canvas.className = "chart-canvas";
    this.#canvas.setAttribute("role", "img");
    this.#placeholder.className = "chart-placeholder";
    this.append(this.#legend, this.#canvas, this.#placeholder);
    this.#resizeObserver.observe(this.#canvas);
    addEventListener("themechange", this.#rebuild);
  }

  disconnectedCallback() {
    this.#resizeObserver.disconnect();
    removeEventListener("themechange", this.#rebuild);
    this.#destroy();
  }

  set config(config) {
    // Views render more often than their charts change.
    const isSame = JSON.stringify(config) === JSON.stringify(this.#config);
    if (config.series.length !== this.#config?.series.length) this.#destroy();
    this.#config = config;
    if (!isSame) this.#draw();
  }

  #destroy() {
    this.#plot?.destroy();
    this.#plot = null;
  }

  #rebuild = () => {
    this.#destroy();
    this.#draw();
  };

  #size = () => ({ width: this.#canvas.clientWidth, height: this.#canvas.clientHeight });

  #draw() {
    const { times, series, placeholder } = this.#config;
    const hasValues = series.some(({ values }) => values.some(isPresent));
    this.#canvas.hidden = !hasValues;
    this.#placeholder.hidden = hasValues;
    this.#placeholder.textContent = placeholder;
    this.#drawLegend();
    if (!hasValues) return this.#destroy();
    this.#canvas.setAttribute("aria-label", describe(this.#config));
    // The first series is drawn last. If it is dashed, both of two equal lines remain visible.
    const data = [times, ...series.toReversed().map(({ values }) => values)];
    if (this.#plot) this.#plot.setData(data);
    else this.#plot = new uPlot(this.#options(), data, this.#canvas);
  }

  // Shows the values under the pointer, or else the latest ones.
  #drawLegend() {
    const { times, series, format } = this.#config;
    const index = this.#plot?.cursor.idx;
    const isHovered = isPresent(times[index]);
    const entry = ({ label, values, color, dashed }) => {
      const value = isHovered ? values[index] : values.findLast(isPresent);
      return h(
        "span.series",
        { "data-series": color, "data-dashed": dashed },
        label,
        h("b", isPresent(value) ? format(value) : "–"),
      );
    };
    patch(this.#legend, [series.map(entry), isHovered && h("time", formatClock(times[index]))]);
  }

  // Resolves a colour token for the current theme.
  #color(token, alpha = 1) {
    this.#canvas.style.color = `var(--${token})`;
    const [red, green, blue] = getComputedStyle(this.#canvas).color.match(/[\d.]+/g);
    return `rgba(${red}, ${green}, ${blue}, ${alpha})`;
  }

  #options() {
    const axis = {
      stroke: this.#color("text-muted"),
      font: `${FONT_SIZE}px ${getComputedStyle(this).fontFamily}`,
      ticks: { show: false },
    };
    const timeLabels = (_plot, ticks, _axis, _space, stepMs) =>
      ticks.map(stepMs < 60000 ? formatClock : stepMs < 86400000 ? formatMinute : formatDay);
    const valueLabels = (_plot, ticks) => ticks.map((tick) => (tick ? this.#config.format(tick) : "0"));
    const labelWidth = (_plot, labels) => 12 + FONT_SIZE * 0.62 * Math.max(3, ...(labels ?? []).map((l) => l.length));
    const timeRange = () => {
      const { times, minSpanMs } = this.#config;
      return [times[0], Math.max(times.at(-1), times[0] + minSpanMs)];
    };
    return {
      ...this.#size(),
      ms: 1,
      padding: [8, 28, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { size: 7 } },
      hooks: { setCursor: [() => this.#drawLegend()] },
      scales: { x: { range: timeRange }, y: { range: () => [0, yTicks(this.#config).at(-1)] } },
      axes: [
        { ...axis, size: 24, space: 72, incrs: TIME_STEPS_MS, grid: { show: false }, values: timeLabels },
        {
          ...axis,
          size: labelWidth,
          grid: { stroke: this.#color("border"), width: 1 },
          splits: () => yTicks(this.#config),
          values: valueLabels,
        },
      ],
      series: [{}, ...this.#config.series.toReversed().map((series) => this.#seriesOptions(series))],
    };
  }

  #seriesOptions({ color, dashed, stepped, filled }) {
    const stroke = this.#color(`series-${color}`);
    const [strong, faint] = [0.28, 0.03].map((alpha) => this.#color(`series-${color}`, alpha));
    const gradient = ({ ctx }) => {
      const fill = ctx.createLinearGradient(0, 0, 0, ctx.canvas.height);
      fill.addColorStop(0, strong);
      fill.addColorStop(1, faint);
      return fill;
    };
    // A value between two gaps has no line, so it is drawn as a point.
    const isolatedIndexes = ({ data }, series) =>
      data[series].flatMap((v, i, all) =>
        isPresent(v) && !isPresent(all[i - 1]) && !isPresent(all[i + 1]) ? [i] : [],
      );
    return {
      stroke,
      width: 2,
      dash: dashed ? [5 * devicePixelRatio, 3 * devicePixelRatio] : undefined,
      fill: filled ? gradient : undefined,
      points: { show: false, filter: isolatedIndexes, size: 5, fill: stroke },
      ...(stepped && { paths: uPlot.paths.stepped({ align: -1 }) }),
    };
  }
}

customElements.define("time-chart", TimeChart);
