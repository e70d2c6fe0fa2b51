// The page of an object has the same path as its API resource.
import { can } from "../api/session";
import type { Scoped } from "../api/shapes";
import { path, useParam } from "../lib/router";
import type { Column } from "../ui/DataTable";
import { Name, Status } from "../ui/text";

export const DEFAULT_EXCHANGE = "amq.default";

/** Whether the queue stores the retained MQTT messages of its virtual host. */
export const isRetainedStore = ({ name }: { name: string }) => name === "amq.mqtt.retained";

/** Whether the queue stores the messages that were set aside in its virtual host. */
export const isSetAsideStore = ({ name }: { name: string }) => name === "amq.set-aside";

export const queuePath = ({ vhost, name }: Scoped) => path`queues/${vhost}/${name}`;
export const exchangePath = ({ vhost, name }: Scoped) =>
  path`exchanges/${vhost}/${name || DEFAULT_EXCHANGE}`;

/** The routing tester of an exchange, which tests `key` at once. */
export const routeTestPath = (exchange: Scoped, key: string) =>
  exchangePath(exchange) + path`?tab=test&routing_key=${key}`;

export const QueueLink = ({ vhost, name }: Scoped) => (
  <Name of={name} to={queuePath({ vhost, name })} />
);
export const ExchangeLink = ({ vhost, name }: Scoped) => (
  <Name of={name || "(default)"} to={exchangePath({ vhost, name })} />
);
export const ChannelLink = ({ name }: { name?: string }) => (
  <Name of={name} to={path`channels/${name ?? ""}`} />
);
export const NodeLink = ({ name }: { name?: string }) => (
  <Name of={name} to={can("monitoring") ? path`nodes/${name ?? ""}` : undefined} />
);
export const VhostLink = ({ name }: { name: string }) => (
  <Name of={name} to={can("administrator") ? path`vhosts/${name}` : undefined} />
);
export const UserLink = ({ name }: { name: string }) => (
  <Name of={name} to={can("administrator") ? path`users/${name}` : undefined} />
);

/** The path of a collection in the selected virtual host, and a column for when none is selected. */
export function useScope(collection: string) {
  const vhost = useParam("vhost");
  const isNested = collection === "connections" || collection === "channels";
  const scoped = isNested ? path`vhosts/${vhost}/${collection}` : collection + path`/${vhost}`;
  const column: Column<{ vhost: string }> = {
    title: "Virtual host",
    sort: "vhost",
    cell: (row) => <Name of={row.vhost} />,
  };
  return { url: vhost ? scoped : collection, vhostColumn: !vhost && column };
}

/** The `state` of a queue, connection, channel or link. */
export function State({ of = "unknown" }: { of?: string }) {
  const isBad = [
    "down",
    "minority",
    "crashed",
    "stopped",
    "blocked",
    "terminated",
    "error",
  ].includes(of);
  const tone = of === "running" ? "good" : isBad ? "bad" : of === "idle" ? "idle" : "warn";
  return <Status tone={tone}>{of.charAt(0).toUpperCase() + of.slice(1)}</Status>;
}
