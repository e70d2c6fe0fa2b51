import { useState } from "preact/hooks";
import { declare, send } from "../api/client";
import { useResource } from "../api/resource";
import type { Paged, Scoped } from "../api/shapes";
import type { Binding, Exchange, Overview, RouteTestResult } from "../api/types";
import { count, rate } from "../lib/format";
import { navigate } from "../lib/router";
import { ExchangeBalance } from "../parts/balances";
import { BindingDiagram } from "../parts/BindingDiagram";
import { AddBinding, BINDING_COLUMNS } from "../parts/bindings";
import { Activity, counter, History, useHistory } from "../parts/charts";
import { DELAYED_TYPE, DelayedCounts, PendingMessages } from "../parts/delayed";
import { DiscardStatus, SourceDiscards } from "../parts/discards";
import {
  DEFAULT_EXCHANGE,
  ExchangeLink,
  exchangePath,
  QueueLink,
  useScope,
  VhostLink,
} from "../parts/links";
import { ObjectProblems } from "../parts/Problems";
import { Live } from "../parts/Live";
import { ConfirmRemoval } from "../parts/loss";
import { Publish } from "../parts/Publish";
import { RouteForm, RouteResult } from "../parts/RouteTester";
import { VhostSelect } from "../parts/selects";
import { DELAYED_EXCHANGE_ARGUMENTS, EXCHANGE_ARGUMENTS } from "../parts/suggestions";
import { numeric } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Check, NameInput, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Facts, Notice, Page, Section, Tabs } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Badges, Name, Pairs } from "../ui/text";

const DIAGRAM_BINDINGS = 20;

const features = (exchange: Exchange) => [
  exchange.type,
  exchange.type === DELAYED_TYPE && String(exchange.arguments["x-delayed-type"]),
  !exchange.durable && "transient",
  exchange.auto_delete && "auto-delete",
  exchange.internal && "internal",
];

export function Exchanges() {
  const { url, vhostColumn } = useScope("exchanges");
  return (
    <Page
      title="Exchanges"
      actions={<Action label="Declare exchange" kind="primary" dialog={<Declare />} />}
    >
      <Listing<Exchange>
        url={url}
        label="exchanges"
        columns={[
          { title: "Name", sort: "name", cell: (row) => <ExchangeLink {...row} /> },
          vhostColumn,
          { title: "Type", sort: "type", cell: (row) => <Badges of={features(row)} /> },
          { title: "Policy", sort: "policy", cell: (row) => <Name of={row.policy} /> },
          numeric(
            "Pending",
            (row) => row.type === DELAYED_TYPE && count(row.messages_delayed),
            "messages_delayed",
          ),
          numeric(
            "In",
            (row) => rate(row.message_stats?.publish_in_details?.rate),
            "message_stats.publish_in_details.rate",
          ),
          numeric(
            "Out",
            (row) => rate(row.message_stats?.publish_out_details?.rate),
            "message_stats.publish_out_details.rate",
          ),
        ]}
      />
    </Page>
  );
}

export function ExchangePage({ vhost, name }: Scoped) {
  const url = exchangePath({ vhost, name });
  const resource = useHistory<Exchange>(url, "msg_rates");
  const exchange = resource.data;
  const isDefault = name === DEFAULT_EXCHANGE;
  const isDelayed = exchange?.type === DELAYED_TYPE;
  const bindings = (end: string) => (
    <Listing<Binding>
      url={`${url}/bindings/${end}`}
      label="bindings"
      named={false}
      columns={BINDING_COLUMNS}
    />
  );
  return (
    <Page
      title={isDefault ? "Default exchange" : name}
      parent={["Exchanges", "exchanges"]}
      subtitle={
        exchange && (
          <>
            <Badges of={features(exchange)} />
            <DiscardStatus vhost={vhost} source_type="exchange" source={exchange.name} />
          </>
        )
      }
      actions={
        exchange && (
          <>
            {!name.startsWith("amq.") && <Delete exchange={exchange} />}
            {!isDefault && <AddBinding vhost={vhost} source={name} />}
            {!exchange.internal && <Publish exchange={exchange} delayed={isDelayed} />}
          </>
        )
      }
    >
      <ObjectProblems type="exchange" vhost={vhost} name={name} />
      <Loaded from={resource}>
        {(exchange) => (
          <Tabs
            tabs={[
              {
                id: "overview",
                label: "Overview",
                content: (
                  <>
                    {isDelayed && (
                      <DelayedCounts
                        pending={exchange.messages_delayed}
                        due={exchange.messages_due}
                      />
                    )}
                    {isDefault ? (
                      <Notice tone="idle">
                        This exchange routes each message to the queue that its routing key names.
                        It has no other bindings.
                      </Notice>
                    ) : (
                      <Routing exchange={exchange} />
                    )}
                    <Summary exchange={exchange} />
                  </>
                ),
              },
              isDelayed && {
                id: "pending",
                label: "Pending messages",
                content: <PendingMessages exchange={exchange} />,
              },
              { id: "test", label: "Test routing", content: <Tester exchange={exchange} /> },
              !isDefault && {
                id: "live",
                label: "Live",
                content: <Live vhost={exchange.vhost} source={{ exchange: exchange.name }} />,
              },
              !isDefault && { id: "bindings", label: "Bindings", content: bindings("source") },
              !isDefault && {
                id: "sources",
                label: "Source exchanges",
                content: bindings("destination"),
              },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}

function Tester({ exchange }: { exchange: Exchange }) {
  const [trace, setTrace] = useState<RouteTestResult>();
  return (
    <>
      <Section title="Message">
        <RouteForm exchange={exchange} onResult={setTrace} />
      </Section>
      {trace && <RouteResult vhost={exchange.vhost} trace={trace} />}
      {exchange.name !== "" && <Routing exchange={exchange} trace={trace} outgoingOnly />}
    </>
  );
}

function Routing({
  exchange,
  trace,
  outgoingOnly,
}: {
  exchange: Exchange;
  trace?: RouteTestResult;
  outgoingOnly?: boolean;
}) {
  const url = (end: string) =>
    `${exchangePath(exchange)}/bindings/${end}?page=1&page_size=${DIAGRAM_BINDINGS}`;
  const outgoing = useResource<Paged<Binding>>(url("source"));
  const incoming = useResource<Paged<Binding>>(url("destination"));
  return (
    <Section title="Routing">
      <Loaded from={outgoing}>
        {(outgoing) => (
          <Loaded from={incoming}>
            {(incoming) => (
              <>
                {outgoing.items.length === 0 && (
                  <Notice tone="idle">
                    Nothing is bound to this exchange, so only an alternate exchange can take its
                    messages.
                  </Notice>
                )}
                <BindingDiagram
                  exchange={exchange}
                  incoming={outgoingOnly ? [] : incoming.items}
                  outgoing={outgoing.items}
                  taken={trace?.steps[0]}
                />
                {(outgoing.page_count > 1 || incoming.page_count > 1) && (
                  <small>
                    The diagram shows the first {DIAGRAM_BINDINGS} bindings on each side. The other
                    tabs list all of them.
                  </small>
                )}
              </>
            )}
          </Loaded>
        )}
      </Loaded>
    </Section>
  );
}

function Summary({ exchange }: { exchange: Exchange }) {
  const stats = exchange.message_stats;
  return (
    <>
      <ExchangeBalance exchange={exchange} />
      <SourceDiscards vhost={exchange.vhost} source_type="exchange" source={exchange.name} />
      {exchange.delay_queue && (
        <SourceDiscards
          title="Recent discards of delayed messages"
          vhost={exchange.vhost}
          source_type="queue"
          source={exchange.delay_queue}
        />
      )}
      <Activity>
        <History
          title="Message rates"
          unit="rate"
          series={[
            counter("In", stats?.publish_in_details),
            counter("Out", stats?.publish_out_details),
          ]}
        />
        <History
          title="Unroutable messages"
          unit="rate"
          series={[
            counter("Dropped", stats?.drop_unroutable_details),
            counter("Returned", stats?.return_unroutable_details),
          ]}
        />
      </Activity>
      <Section title="Details">
        <Facts
          of={{
            "Virtual host": <VhostLink name={exchange.vhost} />,
            "Delay queue": !!exchange.delay_queue && (
              <QueueLink vhost={exchange.vhost} name={exchange.delay_queue} />
            ),
            Policy: <Name of={exchange.policy} to="policies" />,
            Arguments: <Pairs of={exchange.arguments} />,
          }}
        />
      </Section>
    </>
  );
}

function Declare() {
  const { data } = useResource<Overview>("overview?columns=exchange_types", { poll: false });
  const types = data?.exchange_types.map((type) => type.name) ?? [];
  const [type, setType] = useState<string>();
  const isDelayed = (type ?? types[0]) === DELAYED_TYPE;
  const submit = (values: Values) =>
    declare(exchangePath({ vhost: values.text("vhost"), name: values.text("name") }), {
      type: values.text("type"),
      durable: values.has("durable"),
      auto_delete: values.has("auto_delete"),
      internal: values.has("internal"),
      arguments: {
        ...(isDelayed && { "x-delayed-type": values.text("delayed_type") }),
        ...readTable(values, "arguments"),
      },
    });
  return (
    <FormDialog
      title="Declare an exchange"
      submit="Declare"
      done="Exchange declared"
      onSubmit={submit}
    >
      <NameInput />
      <Row>
        <VhostSelect />
        <Select label="Type" name="type" required choices={types} onChange={setType} />
      </Row>
      {isDelayed && (
        <Select
          label="Route as"
          name="delayed_type"
          required
          choices={types.filter((type) => type !== DELAYED_TYPE)}
          initial="direct"
          hint="Sets x-delayed-type, the exchange type that routes messages when they are due."
        />
      )}
      <Row>
        <Check label="Durable" name="durable" initial />
        <Check label="Auto-delete" name="auto_delete" />
        <Check label="Internal" name="internal" />
      </Row>
      <TableEditor
        label="Arguments"
        name="arguments"
        suggestions={isDelayed ? DELAYED_EXCHANGE_ARGUMENTS : EXCHANGE_ARGUMENTS}
      />
    </FormDialog>
  );
}

function Delete({ exchange }: { exchange: Exchange }) {
  return (
    <ConfirmRemoval
      label="Delete"
      title="Delete this exchange?"
      done="Exchange deleted"
      url={exchangePath(exchange)}
      onSubmit={(url) => send("DELETE", url).then(() => navigate("exchanges"))}
    >
      <p>
        <strong>
          <Name of={exchange.name} />
        </strong>{" "}
        and all its bindings will be deleted, and publishing to it will fail. Messages that are
        already in queues remain.
      </p>
      {exchange.type === DELAYED_TYPE && (
        <p>Its delay queue will be permanently deleted with its pending and due messages.</p>
      )}
    </ConfirmRemoval>
  );
}
