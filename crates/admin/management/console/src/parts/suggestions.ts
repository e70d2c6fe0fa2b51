import type { Suggestion } from "../ui/TableEditor";

/** Policy keys that are also queue arguments, with the prefix `x-`. */
const QUEUE_SETTINGS: Suggestion[] = [
  ["message-ttl", "number", "Milliseconds until a message expires"],
  ["expires", "number", "Milliseconds unused until deletion"],
  ["max-length", "number", "Ready messages"],
  ["max-length-bytes", "number", "Bytes of ready messages"],
  [
    "overflow",
    "string",
    "What a full queue does",
    ["drop-head", "reject-publish", "reject-publish-dlx"],
  ],
  ["dead-letter-exchange", "string", "Exchange name"],
  ["dead-letter-routing-key", "string", "Replaces the routing key"],
  ["consumer-timeout", "number", "Milliseconds to acknowledge"],
];
const LEADER_LOCATOR: Suggestion = [
  "queue-leader-locator",
  "string",
  "Leader placement",
  ["client-local", "balanced"],
];
const MAX_AGE: Suggestion = ["max-age", "string", "Stream retention, such as 7D or 12h"];
const QUORUM_SETTINGS: Suggestion[] = [
  ["delivery-limit", "number", "Redeliveries before dead-lettering"],
  ["dead-letter-strategy", "string", "Delivery guarantee", ["at-most-once", "at-least-once"]],
  LEADER_LOCATOR,
];
const DEDUPLICATION: Suggestion[] = [
  ["message-deduplication", "boolean", "Drop messages with a known key"],
  ["cache-size", "number", "Deduplication keys to remember"],
  ["cache-ttl", "number", "Milliseconds to remember a key"],
  ["deduplication-header", "string", "Header that holds the key"],
];
const DELIVERY: Suggestion[] = [
  ["delivery-rate", "string", "Deliveries to all consumers, such as 100/s, 100/10s or 1000/d"],
  ["delivery-burst", "number", "Deliveries at once after an idle time"],
  ["max-unacked", "number", "Unacknowledged messages of all consumers"],
];
const RETRIES: Suggestion[] = [
  ["delayed-retry-type", "string", "Requeues to delay", ["failed", "returned", "all", "disabled"]],
  ["delayed-retry-min", "number", "Milliseconds until the first retry"],
  ["delayed-retry-max", "number", "Longest delay in milliseconds"],
  ["delayed-retry-multiplier", "number", "Growth of the delay per failure, 1 to 10"],
  ["delayed-retry-jitter", "number", "Percentage by which a delay may be shorter"],
];
const groupSettings = (modes: string[]): Suggestion[] => [
  ["group-by", "string", "Group key, such as header:tenant or routing-key"],
  ["group-mode", "string", "Which group is served next", modes],
  ["group-concurrency", "number", "Unacknowledged messages per group"],
  ["group-rate", "string", "Deliveries per group, such as 10/s"],
  ["group-burst", "number", "Deliveries at once per group"],
  ["group-max-length", "number", "Waiting messages per group"],
  ["group-on-dead-letter", "string", "What an ordered group does then", ["park", "continue"]],
];
const HISTORY: Suggestion = ["history-length", "number", "Settled messages to remember"];
const JOURNAL: Suggestion = ["x-journal", "string", "Name of a journal or journal pair"];
const ALTERNATE_EXCHANGE: Suggestion = [
  "alternate-exchange",
  "string",
  "Receives unroutable messages",
];

const asArgument = ([key, ...rest]: Suggestion): Suggestion => [`x-${key}`, ...rest];

const COMMON: Suggestion[] = [
  ...[...QUEUE_SETTINGS, ...DELIVERY, ...RETRIES, HISTORY].map(asArgument),
  ["x-single-active-consumer", "boolean", "One consumer at a time"],
];

export const CLASSIC_ARGUMENTS: Suggestion[] = [
  ...COMMON,
  ["x-max-priority", "number", "Highest priority"],
  JOURNAL,
];
export const QUORUM_ARGUMENTS: Suggestion[] = [
  ...COMMON,
  ...QUORUM_SETTINGS.map(asArgument),
  ["x-quorum-initial-group-size", "number", "Members"],
  ...groupSettings(["ordered", "fair"]).map(asArgument),
  ...DEDUPLICATION.map(asArgument),
];
export const STREAM_ARGUMENTS: Suggestion[] = [
  asArgument(MAX_AGE),
  ["x-max-length-bytes", "number", "Bytes to retain"],
  ["x-initial-cluster-size", "number", "Members"],
  asArgument(LEADER_LOCATOR),
  ...DEDUPLICATION.map(asArgument),
];
export const EXCHANGE_ARGUMENTS = [ALTERNATE_EXCHANGE];
export const DELAYED_EXCHANGE_ARGUMENTS: Suggestion[] = [
  ...EXCHANGE_ARGUMENTS,
  ["x-max-length", "number", "Messages in the delay queue"],
  ["x-max-length-bytes", "number", "Bytes in the delay queue"],
  ["x-quorum-initial-group-size", "number", "Members of the delay queue"],
];
export const BINDING_ARGUMENTS: Suggestion[] = [
  ["x-match", "string", "For headers exchanges", ["all", "any", "all-with-x", "any-with-x"]],
];

const TARGET_SIZE: Suggestion = ["target-group-size", "number", "Members of a quorum queue"];
const UPSTREAM: Suggestion = ["federation-upstream", "string", "Upstream to get messages from"];
const SHORTAGE_ACTION: Suggestion = [
  "shortage-action",
  "string",
  "What a publish does without memory or disk space",
  ["wait", "reject-publish"],
];

export const POLICY_KEYS = [
  ...QUEUE_SETTINGS,
  ...QUORUM_SETTINGS,
  ...DELIVERY,
  ...RETRIES,
  ...groupSettings(["fair"]),
  HISTORY,
  TARGET_SIZE,
  MAX_AGE,
  SHORTAGE_ACTION,
  ...DEDUPLICATION,
  JOURNAL,
  ALTERNATE_EXCHANGE,
  UPSTREAM,
];
export const OPERATOR_POLICY_KEYS = [
  ...[...QUEUE_SETTINGS, ...QUORUM_SETTINGS, ...DEDUPLICATION, TARGET_SIZE].filter(
    ([key, type]) => type === "number" && key !== "consumer-timeout",
  ),
  ...DELIVERY,
  MAX_AGE,
  SHORTAGE_ACTION,
];

/** The settings that can be changed in a running queue. All are text, because each can be `none`. */
export const changeableKeys = (hasGroups: boolean) =>
  [
    ...DELIVERY,
    ...[...QUEUE_SETTINGS, ...QUORUM_SETTINGS].filter(([key]) => /length|timeout|limit/.test(key)),
    ...RETRIES,
    ...(hasGroups ? groupSettings(["ordered", "fair"]) : []),
    HISTORY,
  ].map(([key, , ...rest]): Suggestion => [key, "string", ...rest]);

export const DELAY_HEADERS: Suggestion[] = [
  ["x-delay-id", "string", "Replaces the pending message with this ID"],
  ["x-delay-cancel", "string", "Delay ID of the message to cancel"],
];

export const MESSAGE_PROPERTIES: Suggestion[] = [
  ["content_type", "string", "MIME type", ["application/json", "text/plain"]],
  ["correlation_id", "string", "Identifies the request"],
  ["message_id", "string", "Identifies the message"],
  ["reply_to", "string", "Queue name"],
  ["expiration", "string", "Milliseconds"],
  ["priority", "number", "0 to 255"],
  ["timestamp", "number", "Unix seconds"],
  ["type", "string", "Message type"],
];
