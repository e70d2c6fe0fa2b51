import type { VNode } from "preact";
import type { Tag } from "../api/session";
import { ApiReference } from "../pages/ApiReference";
import { Bindings } from "../pages/Bindings";
import { ChannelPage, Channels } from "../pages/Channels";
import { ConnectionPage, Connections } from "../pages/Connections";
import { Consumers } from "../pages/Consumers";
import { Definitions } from "../pages/Definitions";
import { Discards } from "../pages/Discards";
import { ExchangePage, Exchanges } from "../pages/Exchanges";
import { Federation, Upstreams } from "../pages/Federation";
import { Find } from "../pages/Find";
import { Journals } from "../pages/Journals";
import { Limits } from "../pages/Limits";
import { Moves } from "../pages/Moves";
import { NodePage, Nodes } from "../pages/Nodes";
import { OverviewPage } from "../pages/Overview";
import { Policies } from "../pages/Policies";
import { QueuePage } from "../pages/Queue";
import { Queues } from "../pages/Queues";
import { Reconciliation } from "../pages/Reconciliation";
import { Shovels } from "../pages/Shovels";
import { UserPage, Users } from "../pages/Users";
import { VhostPage, Vhosts } from "../pages/Vhosts";
import { Warnings } from "../pages/Warnings";
import type { IconName } from "../ui/Icon";

interface Route {
  /** Each `*` matches a name, which is passed to `view`. */
  pattern: string;
  view: (...names: string[]) => VNode;
  /** The user tag that the page requires, or alternatives; `management` by default. */
  tag?: Tag | Tag[];
}

type Item = Route & { label: string; icon: IconName };

function item(
  label: string,
  icon: IconName,
  pattern: string,
  View: () => VNode,
  tag?: Route["tag"],
): Item {
  return { label, icon, pattern, view: () => <View />, tag };
}

export const NAVIGATION: { title?: string; items: Item[] }[] = [
  { items: [item("Overview", "overview", "", OverviewPage)] },
  {
    title: "Messaging",
    items: [
      item("Queues", "queue", "queues", Queues),
      item("Exchanges", "exchange", "exchanges", Exchanges),
      item("Bindings", "binding", "bindings", Bindings),
      item("Discards", "discard", "discards", Discards),
      item("Find a message", "search", "find", Find),
      item("Moves", "move", "moves", Moves),
      item("Shovels", "shovel", "shovels", Shovels, ["monitoring", "policymaker"]),
      item("Federation", "channel", "federation", Federation, ["monitoring", "policymaker"]),
      item("Upstreams", "node", "upstreams", Upstreams, ["policymaker"]),
    ],
  },
  {
    title: "Clients",
    items: [
      item("Connections", "connection", "connections", Connections),
      item("Channels", "channel", "channels", Channels),
      item("Consumers", "consumer", "consumers", Consumers),
    ],
  },
  {
    title: "Cluster",
    items: [
      item("Nodes", "node", "nodes", Nodes, "monitoring"),
      item("Journals", "journal", "journals", Journals, "monitoring"),
      item("Reconciliation", "refresh", "reconciliation", Reconciliation, "monitoring"),
      item("Warnings", "warning", "warnings", Warnings, "administrator"),
    ],
  },
  {
    title: "Configuration",
    items: [
      item("Virtual hosts", "vhost", "vhosts", Vhosts),
      item("Users", "user", "users", Users, "administrator"),
      item("Policies", "policy", "policies", Policies),
      item("Limits", "limit", "limits", Limits),
      item("Definitions", "file", "definitions", Definitions, "administrator"),
      item("API reference", "code", "api", ApiReference),
    ],
  },
];

export const ROUTES: Route[] = [
  ...NAVIGATION.flatMap((group) => group.items),
  { pattern: "queues/*/*", view: (vhost, name) => <QueuePage vhost={vhost} name={name} /> },
  { pattern: "exchanges/*/*", view: (vhost, name) => <ExchangePage vhost={vhost} name={name} /> },
  { pattern: "connections/*", view: (name) => <ConnectionPage name={name} /> },
  { pattern: "channels/*", view: (name) => <ChannelPage name={name} /> },
  { pattern: "nodes/*", view: (name) => <NodePage name={name} />, tag: "monitoring" },
  { pattern: "vhosts/*", view: (name) => <VhostPage name={name} />, tag: "administrator" },
  { pattern: "users/*", view: (name) => <UserPage name={name} />, tag: "administrator" },
];
