import { useEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { dateTime } from "../lib/format";
import { colorScheme } from "../lib/preferences";

const HEIGHT = 170;

export interface Series {
  label: string;
  /** The latest value. */
  current: number | undefined;
  /** Values by time in milliseconds. */
  points: Map<number, number>;
}

type Format = (value: number | null | undefined) => string;

interface Props {
  title: string;
  series: Series[];
  /** The width of the time axis. */
  seconds: number;
  format: Format;
  /** Formats the value axis. */
  tick: Format;
  /** Places ticks at powers of two. */
  binary?: boolean;
}

/** A time series chart. Its legend shows the latest values, or those under the pointer. */
export function Chart(props: Props) {
  const { title, series, seconds, format } = props;
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | undefined>(undefined);
  const [hovered, setHovered] = useState<number>();
  const scheme = colorScheme.use();
  const times = [...new Set(series.flatMap(({ points }) => [...points.keys()]))].sort(
    (a, b) => a - b,
  );
  const data: uPlot.AlignedData = [
    times,
    ...series.map(({ points }) => times.map((time) => points.get(time) ?? null)),
  ];

  useEffect(() => {
    const element = host.current!;
    const chart = (plot.current = new uPlot(options(props, element, setHovered), data, element));
    const observer = new ResizeObserver(() =>
      chart.setSize({ width: element.clientWidth, height: HEIGHT }),
    );
    observer.observe(element);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [scheme, seconds, series.length]);
  useEffect(() => plot.current?.setData(data), [series]);

  const summary = series
    .filter(({ points }) => points.size > 0)
    .map(
      ({ label, points }) =>
        `${label} from ${format(Math.min(...points.values()))} to ${format(Math.max(...points.values()))}`,
    );
  return (
    <figure class="card chart">
      <figcaption>
        {title}
        {hovered && <span class="muted">{dateTime(hovered)}</span>}
      </figcaption>
      <div
        class="plot"
        ref={host}
        role="img"
        aria-label={`${title}: ${summary.join(", ") || "no samples"}`}
        data-empty={times.length < 2 ? "No history yet" : undefined}
      />
      <ul class="legend">
        {series.map(({ label, current, points }, index) => (
          <li class={`series-${index + 1}`}>
            {label} <strong>{format(hovered ? points.get(hovered) : current)}</strong>
          </li>
        ))}
      </ul>
    </figure>
  );
}

const steps = (bases: number[], factor: number, powers: number) =>
  Array.from({ length: powers }, (_, power) => bases.map((base) => base * factor ** power)).flat();

function options(
  { series, seconds, tick, binary }: Props,
  element: HTMLElement,
  onHover: (time?: number) => void,
): uPlot.Options {
  const style = getComputedStyle(element);
  const color = (name: string) => style.getPropertyValue(`--${name}`);
  const axis = { stroke: color("muted"), font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const clock = new Intl.DateTimeFormat(undefined, {
    timeStyle: seconds <= 60 ? "medium" : "short",
    hourCycle: "h23",
  });
  const minutes = [1, 2, 5, 10, 15, 30, 60, 120, 240, 360, 720].map((step) => step * 60_000);
  return {
    width: element.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [10, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [({ cursor, data }) => onHover(data[0][cursor.idx ?? -1])] },
    scales: {
      x: {
        range: ({ data }) => {
          const end = data[0][data[0].length - 1] ?? Date.now();
          return [end - seconds * 1000, end];
        },
      },
      y: { range: (_, _min, max) => [0, Math.max(1, max * 1.1)] },
    },
    axes: [
      {
        ...axis,
        size: 26,
        space: 70,
        incrs: seconds <= 60 ? [10_000, 15_000, 30_000] : minutes,
        grid: { show: false },
        values: (_, ticks) => ticks.map((time) => clock.format(time)),
      },
      {
        ...axis,
        size: binary ? 72 : 46,
        incrs: binary ? steps([1], 2, 50) : steps([1, 2, 5], 10, 15),
        grid: { stroke: color("border"), width: 1 },
        values: (_, ticks) => ticks.map(tick),
      },
    ],
    series: [
      {},
      ...series.map((_, index) => {
        const stroke = color(`series-${index + 1}`);
        return { stroke, fill: `${stroke}12`, width: 1.5, points: { show: false } };
      }),
    ],
  };
}
