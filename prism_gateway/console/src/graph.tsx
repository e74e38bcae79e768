// A small graph of a time series.

const WIDTH = 300;
const HEIGHT = 48;

interface GraphProps {
  title: string;
  /** Times and values. */
  points: [number, number][];
  /** Target values, drawn as a thin line. */
  wanted?: [number, number][];
  start: number;
  limit: number;
  /** The text before the limit in the caption, such as "of". */
  before?: string;
  format: (value: number) => string;
}

export function Graph({ title, points, wanted = [], start, limit, before = "of", format }: GraphProps) {
  const top = Math.max(limit, ...[...points, ...wanted].map(([, value]) => value)) || 1;
  const [end, last] = points.at(-1) ?? [0, 0];
  const x = (time: number) => (((time - start) / (end - start)) * WIDTH).toFixed(1);
  const y = (value: number) => (HEIGHT - 1 - (value / top) * (HEIGHT - 2)).toFixed(1);
  const path = (values: [number, number][]) => values.map(([time, value]) => `${x(time)},${y(value)}`).join(" ");
  const line = path(points);
  return (
    <figure class="graph">
      <figcaption>
        <span>{title}</span><b>{points.length ? format(last) : "–"}</b><span class="quiet">{before} {format(limit)}</span>
      </figcaption>
      <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
        {points.length > 1 && (
          <>
            <polygon points={`${x(points[0][0])},${HEIGHT} ${line} ${WIDTH},${HEIGHT}`} />
            <polyline points={line} vector-effect="non-scaling-stroke" />
            <polyline class="wanted" points={path(wanted)} vector-effect="non-scaling-stroke" />
          </>
        )}
      </svg>
    </figure>
  );
}
