import { useEffect, useRef } from "preact/hooks";
import { send } from "../api/client";
import type { Exchange, RouteTestResult } from "../api/types";
import { plural, visible } from "../lib/format";
import { route } from "../lib/router";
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
  const linkedKey = route.use().params.get("routing_key");
  const card = useRef<HTMLDivElement>(null);
  useEffect(() => {
    const form = card.current?.querySelector("form");
    if (linkedKey === null || !form) return;
    (form.elements.namedItem("routing_key") as HTMLInputElement).value = linkedKey;
    // A link has no headers, so its result would be wrong for these exchanges.
    if (!/headers/.test(`${exchange.type} ${exchange.arguments["x-delayed-type"]}`))
      form.requestSubmit();
  }, [linkedKey]);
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
    <div class="card padded" ref={card}>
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
  const isMissing = (name?: string | null) =>
    name != null && !trace.truncated && trace.steps.every((step) => step.exchange !== name);
  const { queues, steps, refusal, permission_refusal, near_matches } = trace;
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
      {permission_refusal && (
        <Notice tone="warn">
          Your permissions would refuse this publish: {visible(permission_refusal)}.
        </Notice>
      )}
      {steps.map(
        ({ alternate_exchange: name }) =>
          isMissing(name) && (
            <Notice tone="warn">
              The alternate exchange <Name of={name} /> does not exist.
            </Notice>
          ),
      )}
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
            cell: ({ step, binding }) =>
              binding ? (
                <code>
                  <Name of={binding.routing_key} />
                </code>
              ) : (
                <span class="muted">
                  {!step.has_bindings
                    ? "No bindings"
                    : trace.truncated
                      ? "None listed"
                      : "No binding matches"}
                </span>
              ),
          },
          { title: "Arguments", cell: ({ binding }) => <Pairs of={binding?.arguments} /> },
          { title: "Destination", cell: destination },
        ]}
      />
      {trace.truncated && <small>Some matching bindings are not listed.</small>}
      {near_matches.length > 0 && (
        <>
          <h3>Near matches</h3>
          <DataTable
            label="near matches"
            rows={near_matches}
            columns={[
              {
                title: "Exchange",
                cell: (row) => <ExchangeLink vhost={vhost} name={row.exchange} />,
              },
              {
                title: "Binding key",
                cell: ({ binding }) => (
                  <code>
                    <Name of={binding.routing_key} />
                  </code>
                ),
              },
              { title: "Arguments", cell: ({ binding }) => <Pairs of={binding.arguments} /> },
              {
                title: "Destination",
                cell: ({ binding }) => {
                  const Link = binding.destination_type === "queue" ? QueueLink : ExchangeLink;
                  return <Link vhost={vhost} name={binding.destination} />;
                },
              },
              { title: "Difference", kind: "prose", cell: (row) => visible(row.reason) },
            ]}
          />
        </>
      )}
      {trace.near_matches_truncated && (
        <small>There are too many bindings to search all of them for near matches.</small>
      )}
    </Section>
  );
}
