import { send } from "../api/client";
import type { Exchange, RouteTestResult } from "../api/types";
import { plural, visible } from "../lib/format";
import { DataTable } from "../ui/DataTable";
import { Input, Row } from "../ui/fields";
import { Form, type Values } from "../ui/Form";
import { Notice, Section } from "../ui/layout";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Badges, Name, Pairs } from "../ui/text";
import { ExchangeLink, exchangePath, QueueLink } from "./links";

export function RouteForm({
  exchange,
  onResult,
}: {
  exchange: Exchange;
  onResult: (trace?: RouteTestResult) => void;
}) {
  const property = exchange.arguments["hash-property"];
  const test = async (values: Values) => {
    onResult(undefined);
    const hashed = values.text("property");
    onResult(
      await send<RouteTestResult>("POST", `${exchangePath(exchange)}/route`, {
        routing_key: values.text("routing_key"),
        headers: readTable(values, "headers"),
        ...(hashed && { [String(property)]: property === "timestamp" ? Number(hashed) : hashed }),
      }),
    );
  };
  return (
    <div class="card padded">
      <Form submit="Test" onSubmit={test}>
        <Row>
          <Input
            label="Routing key"
            name="routing_key"
            hint="Shows where a message would go. Nothing is published."
          />
          {typeof property === "string" && <Input label={visible(property)} name="property" />}
        </Row>
        <TableEditor label="Headers" name="headers" />
      </Form>
    </div>
  );
}

export function RouteResult({ vhost, trace }: { vhost: string; trace: RouteTestResult }) {
  const { queues, steps, refusal } = trace;
  const hops = steps.flatMap((step) =>
    (step.bindings.length > 0 ? step.bindings : [undefined]).map((binding) => ({ step, binding })),
  );
  const destination = ({ step, binding }: (typeof hops)[number]) => {
    if (binding?.destination_type === "queue")
      return <QueueLink vhost={vhost} name={binding.destination} />;
    const name = binding?.destination ?? step.alternate_exchange;
    if (name == null) return <Name of={undefined} />;
    return (
      <>
        <ExchangeLink vhost={vhost} name={name} />{" "}
        <Badges of={[binding ? "exchange" : "alternate exchange"]} />
      </>
    );
  };
  return (
    <Section title="Result">
      {refusal && <Notice tone="bad">A publish would be refused: {refusal}.</Notice>}
      <Notice tone={queues.length > 0 ? "good" : "warn"}>
        <div class="examples">
          <strong>
            {queues.length > 0
              ? `Reaches ${plural(queues.length, "queue")}:`
              : "Reaches no queue. The message would be dropped, or returned if it is mandatory."}
          </strong>
          {queues.map((name) => (
            <QueueLink vhost={vhost} name={name} />
          ))}
          {trace.random && <span>This is one of several random outcomes.</span>}
        </div>
      </Notice>
      <DataTable
        label="routing steps"
        rows={hops}
        columns={[
          {
            title: "Exchange",
            cell: ({ step }) => (
              <>
                <ExchangeLink vhost={vhost} name={step.exchange} />{" "}
                <Badges
                  of={[
                    step.exchange_type,
                    step.selection === "delay" && "delayed",
                    ["hash", "random"].includes(step.selection) && `${step.selection} choice`,
                  ]}
                />
              </>
            ),
          },
          {
            title: "Binding key",
            cell: ({ binding }) =>
              binding ? (
                <code>
                  <Name of={binding.routing_key} />
                </code>
              ) : (
                <span class="muted">{trace.truncated ? "None listed" : "No binding matches"}</span>
              ),
          },
          { title: "Arguments", cell: ({ binding }) => <Pairs of={binding?.arguments} /> },
          { title: "Destination", cell: destination },
        ]}
      />
      {trace.truncated && <small>Some matching bindings are not listed.</small>}
    </Section>
  );
}
