import { useResource } from "../api/resource";
import type { Channel, Consumer } from "../api/types";
import { count, rate } from "../lib/format";
import { ChannelLink, QueueLink, useScope } from "../parts/links";
import { DataTable, numeric, type Columns } from "../ui/DataTable";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Badges, Name, Status } from "../ui/text";

export const prefetch = (limit: number) => (limit === 0 ? "Unlimited" : count(limit));

/** The name of the client and its rate are known only for the channel. */
function useColumns() {
  const { data = [] } = useResource<Channel[]>(
    "channels?columns=name,user_provided_name,message_stats.ack_details",
  );
  const channels = new Map(data.map((channel) => [channel.name, channel]));
  return columns((row) => channels.get(row.channel_details.name));
}

const columns = (channelOf: (row: Consumer) => Channel | undefined): Columns<Consumer> => [
  { title: "Queue", sort: "queue.name", cell: (row) => <QueueLink {...row.queue} /> },
  { title: "Tag", sort: "consumer_tag", cell: (row) => <Name of={row.consumer_tag} /> },
  {
    title: "Channel",
    sort: "channel_details.name",
    cell: (row) => (
      <>
        <ChannelLink name={row.channel_details.name} />
        {channelOf(row)?.user_provided_name && (
          <small>
            <Name of={channelOf(row)?.user_provided_name} />
          </small>
        )}
      </>
    ),
  },
  {
    title: "State",
    sort: "active",
    cell: (row) =>
      row.active ? <Status tone="good">Active</Status> : <Status tone="idle">Waiting</Status>,
  },
  numeric("Prefetch", (row) => prefetch(row.prefetch_count), "prefetch_count"),
  numeric("Unacked", (row) => count(row.messages_unacknowledged), "messages_unacknowledged"),
  numeric("Channel acks", (row) => rate(channelOf(row)?.message_stats?.ack_details?.rate)),
  {
    title: "Mode",
    cell: (row) => (
      <Badges
        of={[
          row.ack_required ? "manual ack" : "auto ack",
          row.exclusive && "exclusive",
          ...Object.entries(row.arguments).map(
            ([key, value]) => `${key}: ${JSON.stringify(value)}`,
          ),
        ]}
      />
    ),
  },
];

export function Consumers() {
  const { url } = useScope("consumers");
  return (
    <Page title="Consumers">
      <Listing
        url={url}
        label="consumers"
        named={false}
        hint="Clients appear here while they consume from a queue."
        columns={useColumns()}
      />
    </Page>
  );
}

export function ConsumerTable({ consumers = [] }: { consumers?: Consumer[] }) {
  return <DataTable label="consumers" rows={consumers} columns={useColumns()} />;
}
