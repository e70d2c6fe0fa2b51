import type { ComponentChildren } from "preact";
import { useResource } from "../api/resource";
import type { Connection, ExchangeStats, MessageStats, QueueTotals, Rate } from "../api/types";
import * as format from "../lib/format";
import { setParams, useParam, withQuery } from "../lib/router";
import { Chart, type Series } from "../ui/Chart";
import { Section } from "../ui/layout";

/** `seconds` of history with a sample every `step` seconds. */
const RANGES = [
  { id: "1m", seconds: 60, step: 5 },
  { id: "10m", seconds: 600, step: 5 },
  { id: "1h", seconds: 3600, step: 60 },
  { id: "8h", seconds: 28_800, step: 600 },
  { id: "24h", seconds: 86_400, step: 1800 },
] as const;

function useRange() {
  const id = useParam("range");
  return RANGES.find((range) => range.id === id) ?? RANGES[1];
}

/** Polls an object with the given kinds of samples for the selected range. */
export function useHistory<T>(
  url: string,
  ...kinds: ("lengths" | "msg_rates" | "data_rates" | "node_stats")[]
) {
  const { seconds, step } = useRange();
  const query = kinds.flatMap((kind) => [
    [`${kind}_age`, seconds],
    [`${kind}_incr`, step],
  ]);
  return useResource<T>(withQuery(url, Object.fromEntries(query)));
}

export function gauge(label: string, current: number | undefined, details?: Rate): Series {
  return {
    label,
    current,
    points: new Map(details?.samples?.map(({ timestamp, sample }) => [timestamp, sample])),
  };
}

/** The rate of a counter. A decrease means that the counter was reset, and leaves a gap. */
export function counter(label: string, details?: Rate): Series {
  const points = new Map<number, number>();
  details?.samples?.forEach((newer, index, samples) => {
    const older = samples[index + 1];
    if (!older || newer.sample < older.sample || newer.timestamp <= older.timestamp) return;
    points.set(
      newer.timestamp,
      ((newer.sample - older.sample) * 1000) / (newer.timestamp - older.timestamp),
    );
  });
  return { label, current: details?.rate, points };
}

const UNITS = {
  count: { format: format.count, tick: format.compact },
  rate: { format: format.rate, tick: format.compact },
  bytes: { format: format.bytes, tick: format.bytes, binary: true },
  byteRate: { format: format.byteRate, tick: format.bytes, binary: true },
};

export function History({
  unit,
  ...chart
}: {
  title: string;
  unit: keyof typeof UNITS;
  series: Series[];
}) {
  return <Chart {...chart} {...UNITS[unit]} seconds={useRange().seconds} />;
}

/** A group of charts with the range selector. */
export function Activity({ children }: { children: ComponentChildren }) {
  const selected = useRange();
  const ranges = (
    <div class="segmented" role="group" aria-label="Time range">
      {RANGES.map((range) => (
        <button aria-pressed={range === selected} onClick={() => setParams({ range: range.id })}>
          {range.id}
        </button>
      ))}
    </div>
  );
  return (
    <Section title="Activity" actions={ranges}>
      <div class="columns">{children}</div>
    </Section>
  );
}

export function DepthChart({
  of = {},
  isStream,
}: {
  of?: Partial<QueueTotals>;
  isStream?: boolean;
}) {
  return (
    <History
      title={isStream ? "Retained messages" : "Queued messages"}
      unit="count"
      series={
        isStream
          ? [gauge("Retained", of.messages, of.messages_details)]
          : [
              gauge("Ready", of.messages_ready, of.messages_ready_details),
              gauge(
                "Unacknowledged",
                of.messages_unacknowledged,
                of.messages_unacknowledged_details,
              ),
            ]
      }
    />
  );
}

export function RateChart({ of = {} }: { of?: MessageStats & Partial<ExchangeStats> }) {
  return (
    <History
      title="Message rates"
      unit="rate"
      series={[
        counter("Publish", of.publish_details),
        counter("Deliver", of.deliver_get_details),
        counter("Acknowledge", of.ack_details),
        counter("Redeliver", of.redeliver_details),
      ]}
    />
  );
}

export function TrafficChart({ of }: { of: Pick<Connection, `${"recv" | "send"}_oct_details`> }) {
  return (
    <History
      title="Network traffic"
      unit="byteRate"
      series={[
        counter("From clients", of.recv_oct_details),
        counter("To clients", of.send_oct_details),
      ]}
    />
  );
}
