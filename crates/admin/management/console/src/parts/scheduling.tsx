import type { MessageGroups, Queue } from "../api/types";
import { count, plural, visible } from "../lib/format";
import { Facts, Notice, Section } from "../ui/layout";

/** Says why the ready messages of a queue are not being delivered, and what would change that. */
export function WaitNotice({ queue }: { queue: Queue }) {
  const reason = queue.state === "running" && explainWait(queue);
  if (!reason) return null;
  return <Notice tone="idle">Messages wait because {reason}.</Notice>;
}

function explainWait(queue: Queue) {
  switch (queue.waiting_for) {
    case "paused":
      return "the queue is paused; resume it to deliver them";
    case "rate":
      return `the queue has reached its rate of ${queue.delivery_rate}; raise delivery-rate to deliver them sooner`;
    case "max_unacked":
      return `the queue allows only ${plural(queue.max_unacked ?? 0, "unacknowledged message")}; acknowledge sooner or raise max-unacked`;
    case "groups":
      return queue.message_groups && explainGroups(queue.message_groups, !!queue.paused_groups);
    case "backlog":
      return "the queue first finishes those that it had before it became ordered";
    case "retries":
      return `${count(queue.messages_delayed)} others wait for a retry; fix what makes them fail, and new messages follow`;
    case "consumers":
      if (!queue.consumers) return "the queue has no consumers; start one to deliver them";
      // Every busy queue has a few ready messages, and the notice would flicker.
      return (
        Date.now() - (queue.oldest_ready_at ?? Date.now()) > 5000 &&
        "no consumer can take more; add consumers or raise their prefetch count"
      );
    default:
      return false;
  }
}

function explainGroups({ mode, concurrency, rate, parked }: MessageGroups, hasPaused: boolean) {
  const isOrdered = mode === "ordered";
  const causes = [
    parked && "is parked",
    hasPaused && "is paused",
    isOrdered && "is still processing an earlier message",
    !isOrdered && concurrency && `has reached its concurrency of ${concurrency}`,
    rate && `has reached its rate of ${rate}`,
  ];
  const remedies = [
    parked && "retry or skip the parked messages",
    hasPaused && "resume the paused groups",
    concurrency && "finish messages sooner",
    isOrdered && "use more keys",
    !isOrdered && concurrency && "raise group-concurrency",
    rate && "raise group-rate",
  ];
  const [cause, remedy] = [causes, remedies].map((parts) => parts.filter(Boolean).join(" or "));
  return cause && `each of their groups ${cause}; ${remedy}`;
}

const describeRate = (rate?: string, burst = 1) =>
  rate !== undefined && (burst > 1 ? `${rate}, in bursts of up to ${count(burst)}` : rate);

const limit = (value?: number) => value !== undefined && count(value);

/** The delivery limits and the message groups of a queue, if it has any. */
export function DeliverySettings({ queue }: { queue: Queue }) {
  const groups = queue.message_groups;
  if (!groups && !queue.delivery_rate && queue.max_unacked === undefined) return null;
  return (
    <Section title="Delivery">
      <Facts
        of={{
          "Delivery rate": describeRate(queue.delivery_rate, queue.delivery_burst),
          "Maximum unacknowledged": limit(queue.max_unacked),
          ...(groups && {
            "Grouped by": visible(groups.by),
            "Group mode": groups.mode,
            "Concurrency per group": limit(groups.concurrency),
            "Rate per group": describeRate(groups.rate, groups.burst),
            "Maximum length per group": limit(groups.max_length),
            "Message groups": `${count(groups.count)}, of which ${count(groups.eligible)} eligible`,
            "Ready without a key": count(groups.messages_without_key),
          }),
        }}
      />
    </Section>
  );
}
