import { send } from "../api/client";
import { can } from "../api/session";
import type { Overview } from "../api/types";
import { count, rate } from "../lib/format";
import { href, useParam } from "../lib/router";
import { Activity, DepthChart, RateChart, useHistory } from "../parts/charts";
import { LatestDiscards } from "../parts/discards";
import { NodeTable } from "../parts/NodeTable";
import { Problems } from "../parts/Problems";
import { Action, FormDialog } from "../ui/dialog";
import { Input } from "../ui/fields";
import { Page, Section, Stats } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";
import { FindForm } from "./Find";

export function OverviewPage() {
  const overview = useHistory<Overview>("overview", "lengths", "msg_rates");
  const isScoped = useParam("vhost") !== "";
  const { data } = overview;
  return (
    <Page
      title="Overview"
      subtitle={
        data && (
          <>
            <Name of={data.cluster_name} />
            <span>Leveret {data.product_version}</span>
            {isScoped && <span>Totals of all virtual hosts</span>}
          </>
        )
      }
      actions={data && can("administrator") && <Rename name={data.cluster_name} />}
    >
      <FindForm />
      <Problems />
      <Loaded from={overview}>
        {(data) => (
          <>
            <Totals overview={data} />
            <Activity>
              <DepthChart of={data.queue_totals} />
              <RateChart of={data.message_stats} />
            </Activity>
          </>
        )}
      </Loaded>
      <LatestDiscards />
      {can("monitoring") && (
        <Section title="Nodes">
          <NodeTable />
        </Section>
      )}
    </Page>
  );
}

function Totals({
  overview: { object_totals, queue_totals, message_stats },
}: {
  overview: Overview;
}) {
  const total = (kind: keyof typeof object_totals) => (
    <a href={href(kind, { vhost: "" })}>{count(object_totals[kind])}</a>
  );
  return (
    <Stats
      of={{
        Messages: count(queue_totals?.messages),
        Publish: rate(message_stats?.publish_details?.rate),
        Deliver: rate(message_stats?.deliver_get_details?.rate),
        Queues: total("queues"),
        Exchanges: total("exchanges"),
        Connections: total("connections"),
        Channels: total("channels"),
        Consumers: total("consumers"),
      }}
    />
  );
}

function Rename({ name }: { name: string }) {
  return (
    <Action
      label="Rename cluster"
      dialog={
        <FormDialog
          title="Rename the cluster"
          submit="Rename"
          done="Cluster renamed"
          onSubmit={(values) => send("PUT", "cluster-name", { name: values.text("name") })}
        >
          <Input label="Name" name="name" defaultValue={name} required />
        </FormDialog>
      }
    />
  );
}
