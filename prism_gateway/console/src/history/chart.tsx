// A chart with two labelled axes. Positions are percentages, so its texts have the same size on every screen.
import type { ComponentChildren } from "preact";

export interface Axis {
  title: string;
  low: number;
  high: number;
  ticks: [value: number, label: string][];
}

/** Returns the position of a value on an axis, from 0 to 100. */
export const percent = ({ low, high }: Axis, value: number): number => 100 * ((value - low) / (high - low)) || 0;

/** Returns the first of …, 0.5, 1, 2, 5, 10, … that is at least `least`. */
export function roundStep(least: number): number {
  const power = 10 ** Math.floor(Math.log10(least));
  return power * ([1, 2, 5].find((each) => each * power >= least) ?? 10);
}

/** More labels would overlap on a phone. */
export const INTERVALS_MAX = 5;

/** Returns the multiples of `step` from `first * step` to `last * step`. Extreme scores can make these infinite. */
const multiples = (first: number, last: number, step: number): number[] =>
  Array.from({ length: Math.min(last - first + 1, 2 * INTERVALS_MAX) }, (_, at) => (first + at) * step);

/** Returns an axis with round numbers that covers 0 and all values. */
export function valueAxis(title: string, values: number[], stepMin = 0): Axis {
  const [least, most] = [Math.min(0, ...values), Math.max(0, ...values)];
  const step = Math.max(stepMin, roundStep((most - least || 1) / INTERVALS_MAX));
  const [first, last] = [Math.floor(least / step), Math.ceil((least === most ? 1 : most) / step)];
  const notation = step < 1e-3 || step > 1e12 ? "scientific" : "compact";
  const { format } = new Intl.NumberFormat("en-US", { notation, maximumSignificantDigits: 3 });
  return { title, low: first * step, high: last * step, ticks: multiples(first, last, step).map((each) => [each, format(each)]) };
}

const DAY_S = 86400;
const TIME_STEPS_S = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200];

/** Returns the seconds by which the local time is behind UTC. Daylight saving time changes that. */
const offsetAt = (time: number): number => new Date(time * 1000).getTimezoneOffset() * 60;

/** Returns an axis of local times. `low` and `high` are seconds since 1970. */
export function timeAxis(title: string, low: number, high: number): Axis {
  // Times are longer than other labels.
  const least = (high - low) / (INTERVALS_MAX - 1);
  const step = TIME_STEPS_S.find((each) => each >= least) ?? DAY_S * roundStep(least / DAY_S);
  const offset = offsetAt(low);
  const day = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric", timeZone: "UTC" });
  const label = (local: number) =>
    local % DAY_S ? new Date(local * 1000).toISOString().slice(11, step < 60 ? 19 : 16) : day.format(local * 1000);
  const ticks = multiples(Math.ceil((low - offset) / step), Math.floor((high - offset) / step), step)
    // Ticks that are hours apart stay at round local times. Closer ones keep their distance.
    .map((local) => local + (step > 3600 ? offsetAt(local + offset) : offset))
    .filter((time) => time >= low && time <= high);
  return {
    title: `${title} (${day.formatRange((low - offset) * 1000, (high - offsetAt(high)) * 1000)}, local time)`,
    low, high, ticks: ticks.map((time) => [time, label(time - offsetAt(time))]),
  };
}

interface ChartProps {
  title: string;
  /** The figures under the pointer, or else the most important ones. Screen readers get this instead of the picture. */
  reading: ComponentChildren;
  x: Axis;
  y: Axis;
  children: ComponentChildren;
}

export function Chart({ title, reading, x, y, children }: ChartProps) {
  return (
    <figure class="chart">
      <figcaption><h2>{title}</h2><span>{reading}</span></figcaption>
      <div class="axes" aria-hidden="true">
        <span class="y-title">{y.title}</span>
        <div class="plot">
          {y.ticks.map(([value, label]) => <div class="y-tick" style={{ bottom: `${percent(y, value)}%` }}><span>{label}</span></div>)}
          {x.ticks.map(([value, label]) => <div class="x-tick" style={{ left: `${percent(x, value)}%` }}><span>{label}</span></div>)}
          {children}
        </div>
        <span class="x-title">{x.title}</span>
      </div>
    </figure>
  );
}
