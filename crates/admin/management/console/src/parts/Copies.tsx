import type { Queue } from "../api/types";
import { Status } from "../ui/text";

/** The fields of a queue that `Copies` needs. */
export const COPY_FIELDS = [
  "members",
  "online",
  "synchronised_slave_nodes",
  "conversion_percent",
  "arguments.x-journal",
];

export const isReplicated = ({ type, members }: Queue) =>
  type !== "classic" || (members?.length ?? 0) > 1;

/** How many of a queue's copies are current. Only a classic queue reports which have caught up. */
export function Copies({ queue }: { queue: Queue }) {
  const { members, online, synchronised_slave_nodes: mirrors, conversion_percent } = queue;
  if (conversion_percent !== undefined) {
    return <Status tone="warn">1, converting: {conversion_percent}%</Status>;
  }
  if (queue.arguments?.["x-journal"]) return <>As its journal</>;
  if (!members || !isReplicated(queue)) return <>1</>;
  const running = online?.length ?? 0;
  const current = mirrors ? Math.min(running, mirrors.length + 1) : running;
  if (current === members.length) return <>{current}</>;
  return (
    <Status tone={2 * current > members.length ? "warn" : "bad"}>
      {current} of {members.length}
      {running > current && `, ${running - current} catching up`}
    </Status>
  );
}
