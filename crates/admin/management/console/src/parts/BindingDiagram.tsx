import type { Binding, Exchange, RouteTestStep } from "../api/types";
import { visible } from "../lib/format";
import { href } from "../lib/router";
import { exchangePath, queuePath } from "./links";

const BOX = { width: 160, height: 30 };
const ROW_HEIGHT = 42;
/** The horizontal space of an edge: a curve next to the exchange, then a line with the keys. */
const CURVE = 60;
const LINE = 160;
const COLUMN = BOX.width + CURVE + LINE;

interface Neighbor {
  name: string;
  isQueue: boolean;
  keys: string[];
}

/** Merges the bindings that lead to the same queue or exchange. */
function neighbors(bindings: Binding[], end: "source" | "destination"): Neighbor[] {
  const merged = new Map<string, Neighbor>();
  for (const binding of bindings) {
    const isQueue = end === "destination" && binding.destination_type === "queue";
    const id = `${isQueue} ${binding[end]}`;
    const key = binding.routing_key || Object.keys(binding.arguments).join(" ");
    merged.set(id, { name: binding[end], isQueue, keys: [...(merged.get(id)?.keys ?? []), key] });
  }
  return [...merged.values()];
}

/** Draws sources on the left and destinations on the right. Exchanges have round ends. */
export function BindingDiagram({
  exchange,
  incoming,
  outgoing,
  taken,
}: {
  exchange: Exchange;
  incoming: Binding[];
  outgoing: Binding[];
  /** Highlights where the exchange sends a tested message. */
  taken?: RouteTestStep;
}) {
  const sources = neighbors(incoming, "source");
  const destinations = neighbors(outgoing, "destination");
  const alternate = exchange.arguments["alternate-exchange"];
  if (typeof alternate === "string")
    destinations.push({ name: alternate, isQueue: false, keys: ["(alternate)"] });
  if (sources.length + destinations.length === 0) return null;

  // The origin is the centre of the exchange.
  const height = Math.max(sources.length, destinations.length) * ROW_HEIGHT;
  const extent = (column: Neighbor[]) => BOX.width / 2 + 2 + (column.length > 0 ? COLUMN : 0);
  const width = extent(sources) + extent(destinations);

  const draw = (column: Neighbor[], side: 1 | -1) =>
    column.map(({ name, isQueue, keys }, index) => {
      const y = (index - (column.length - 1) / 2) * ROW_HEIGHT;
      const x = (offset: number) => side * (BOX.width / 2 + offset);
      const tip = side === 1 ? `${x(CURVE + LINE)} ${y}` : `${x(0)} 0`;
      const page = (isQueue ? queuePath : exchangePath)({ vhost: exchange.vhost, name });
      const isTaken =
        side === 1 &&
        ((!isQueue && taken?.alternate_exchange === name) ||
          taken?.bindings.some(
            (binding) =>
              binding.destination === name && (binding.destination_type === "queue") === isQueue,
          ));
      return (
        <g class={isTaken ? "taken" : undefined}>
          <path
            d={`M${x(0)} 0C${x(CURVE / 2)} 0 ${x(CURVE / 2)} ${y} ${x(CURVE)} ${y}h${side * LINE}M${tip}m-6-4l5 4-5 4`}
          />
          <Label
            kind="key"
            x={x(CURVE + LINE / 2)}
            y={y - 10}
            text={keys.filter(Boolean).join(", ")}
          />
          <a href={href(page)}>
            <Box x={side * COLUMN} y={y} name={name} isQueue={isQueue} />
          </a>
        </g>
      );
    });

  return (
    <div class="card diagram" tabIndex={0} role="group" aria-label="Binding diagram">
      <svg
        width={width}
        height={height}
        viewBox={`${-extent(sources)} ${-height / 2} ${width} ${height}`}
      >
        {draw(sources, -1)}
        {draw(destinations, 1)}
        <g class="subject">
          <Box x={0} y={0} name={exchange.name} isQueue={false} />
        </g>
      </svg>
    </div>
  );
}

function Box({ x, y, name, isQueue }: { x: number; y: number; name: string; isQueue: boolean }) {
  return (
    <>
      <rect
        {...BOX}
        x={x - BOX.width / 2}
        y={y - BOX.height / 2}
        rx={isQueue ? 4 : BOX.height / 2}
      />
      <Label x={x} y={y} text={name} />
    </>
  );
}

function Label({ x, y, text, kind }: { x: number; y: number; text: string; kind?: "key" }) {
  const characters = [...visible(text)];
  return (
    <text class={kind} x={x} y={y}>
      <title>{visible(text)}</title>
      {characters.length > 22 ? [...characters.slice(0, 21), "…"].join("") : characters.join("")}
    </text>
  );
}
