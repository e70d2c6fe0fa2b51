import type { Queue } from "../api/types";
import { Notice } from "../ui/layout";
import { State } from "./links";
import { useProblems } from "./Problems";

const EXPLANATIONS: Record<string, string> = {
  degraded:
    "A replica of this queue is not running or not in sync. The queue works, but may not survive another failure.",
  minority:
    "Fewer than a majority of the members are running. Nothing can be published or consumed until more of their nodes return.",
  down: "No node serves this queue. Nothing can be published or consumed until its node returns or its members elect a leader.",
};

/** The API keeps RabbitMQ's `running` for a queue that lacks a replica. */
function useQueueState({ state = "unknown", members, online, arguments: table }: Queue) {
  const isOutOfSync = useProblems().some(
    ({ kind, examples }) =>
      ["journal_out_of_sync", "journal_copy_blocked"].includes(kind) &&
      examples.some(({ name }) => name === table?.["x-journal"]),
  );
  const lacksMember = !!members && !!online && online.length < members.length;
  return state === "running" && (lacksMember || isOutOfSync) ? "degraded" : state;
}

export const QueueState = ({ queue }: { queue: Queue }) => <State of={useQueueState(queue)} />;

export function QueueStateNotice({ queue }: { queue: Queue }) {
  const state = useQueueState(queue);
  const text = EXPLANATIONS[state];
  return text ? <Notice tone={state === "degraded" ? "warn" : "bad"}>{text}</Notice> : null;
}
