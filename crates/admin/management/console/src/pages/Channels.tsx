import type { Channel } from "../api/types";
import { count, rate } from "../lib/format";
import { path } from "../lib/router";
import { Activity, RateChart, useHistory } from "../parts/charts";
import { ChannelLink, NodeLink, State, UserLink, useScope, VhostLink } from "../parts/links";
import { numeric, type Columns } from "../ui/DataTable";
import { Facts, Page, Section, Stats } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Badges, Name } from "../ui/text";
import { ConsumerTable, prefetch } from "./Consumers";

const modes = (channel: Channel) => [
  channel.confirm && "confirms",
  channel.transactional && "transactions",
];

export const CHANNEL_COLUMNS: Columns<Channel> = [
  {
    title: "Name",
    sort: "name",
    search: ["name", "user_provided_name"],
    cell: (row) => (
      <>
        <ChannelLink name={row.name} />
        {row.user_provided_name && (
          <small>
            <Name of={row.user_provided_name} />
          </small>
        )}
      </>
    ),
  },
  { title: "User", sort: "user", cell: (row) => <UserLink name={row.user} /> },
  { title: "State", sort: "state", cell: (row) => <State of={row.state} /> },
  { title: "Mode", cell: (row) => <Badges of={modes(row)} /> },
  numeric("Consumers", (row) => count(row.consumer_count), "consumer_count"),
  numeric("Prefetch", (row) => prefetch(row.prefetch_count), "prefetch_count"),
  numeric("Unacked", (row) => count(row.messages_unacknowledged), "messages_unacknowledged"),
  numeric(
    "Publish",
    (row) => rate(row.message_stats?.publish_details?.rate),
    "message_stats.publish_details.rate",
  ),
  numeric(
    "Deliver",
    (row) => rate(row.message_stats?.deliver_get_details?.rate),
    "message_stats.deliver_get_details.rate",
  ),
];

export function Channels() {
  const { url } = useScope("channels");
  return (
    <Page title="Channels">
      <Listing
        url={url}
        label="channels"
        hint="Clients open channels on their connections."
        columns={CHANNEL_COLUMNS}
      />
    </Page>
  );
}

export function ChannelPage({ name }: { name: string }) {
  const resource = useHistory<Channel>(path`channels/${name}`, "msg_rates");
  const { data } = resource;
  return (
    <Page
      title={name}
      parent={["Channels", "channels"]}
      subtitle={
        data && (
          <>
            <State of={data.state} />
            <Badges of={modes(data)} />
          </>
        )
      }
    >
      <Loaded from={resource}>
        {(channel) => (
          <>
            <Stats
              of={{
                Consumers: count(channel.consumer_count),
                Prefetch: prefetch(channel.prefetch_count),
                Unacknowledged: count(channel.messages_unacknowledged),
                Unconfirmed: count(channel.messages_unconfirmed),
              }}
            />
            <Activity>
              <RateChart of={channel.message_stats} />
            </Activity>
            <Section title="Consumers">
              <ConsumerTable consumers={channel.consumer_details} />
            </Section>
            <Section title="Details">
              <Facts
                of={{
                  Connection: (
                    <Name
                      of={channel.connection_details.name}
                      to={path`connections/${channel.connection_details.name}`}
                    />
                  ),
                  User: <UserLink name={channel.user} />,
                  "Virtual host": <VhostLink name={channel.vhost} />,
                  Node: <NodeLink name={channel.node} />,
                }}
              />
            </Section>
          </>
        )}
      </Loaded>
    </Page>
  );
}
