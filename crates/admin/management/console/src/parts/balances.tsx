// The counts of a queue or exchange as an equation.
import type { ComponentChildren } from "preact";
import type { Exchange, Queue } from "../api/types";
import { count, plural } from "../lib/format";
import { Section } from "../ui/layout";
import type { Tone } from "../ui/text";
import { isReplicated } from "./Copies";
import { discardTitle, explainDiscard } from "./discards";
import { ExchangeLink } from "./links";

interface Term {
  label: string;
  value: number;
  tone?: Tone;
  hint?: string;
}

const DEAD_LETTERED = "dead_lettered_";

/** The ways to leave a queue that are not discards, apart from dead-lettering. */
const EXITS = new Map([
  ["acknowledged", "Acknowledged"],
  ["moved", "Moved to another queue"],
  ["retention", "Removed by retention"],
]);

const lowerFirst = (text: string) => text.charAt(0).toLowerCase() + text.slice(1);

const discardTerm = (reason: string, value: number): Term => ({
  label: `Discarded: ${lowerFirst(discardTitle(reason))}`,
  value,
  tone: "warn",
  hint: explainDiscard(reason),
});

function exitTerm([exit, value]: [string, number]): Term {
  const label = exit.startsWith(DEAD_LETTERED)
    ? `Dead-lettered: ${lowerFirst(discardTitle(exit.slice(DEAD_LETTERED.length)))}`
    : EXITS.get(exit);
  if (!label) return discardTerm(exit, value);
  return { label, value, tone: exit === "acknowledged" ? "good" : "idle" };
}

export const exitLabel = (exit: string) => exitTerm([exit, 0]).label;

/** Shows the first term of each side, and the others unless they are zero. */
function Equation({ left, right }: { left: Term[]; right: Term[] }) {
  const side = (terms: Term[], firstOperator: string) =>
    terms
      .filter(({ value }, index) => index === 0 || value > 0)
      .map(({ label, value, tone = "", hint }, index) => (
        <span class="operand" key={label}>
          {(index > 0 || firstOperator) && (
            <span class="operator">{index > 0 ? " + " : firstOperator}</span>
          )}
          <span class={`term ${tone}`} title={hint}>
            <strong>{count(value)}</strong> {label}
          </span>
        </span>
      ));
  return (
    <p class="equation">
      {side(left, "")}
      {side(right, " = ")}
    </p>
  );
}

function Balance({ children }: { children: ComponentChildren }) {
  return (
    <Section title="Where messages went">
      <div class="card padded listing" role="group" aria-label="message balance">
        {children}
      </div>
    </Section>
  );
}

export function QueueBalance({ queue }: { queue: Queue }) {
  if (!queue.message_balance) return null;
  const { initial, entered, present, left } = queue.message_balance;
  const exits = Object.entries(left);
  const deadLetterExchange =
    queue.arguments["x-dead-letter-exchange"] ??
    queue.effective_policy_definition["dead-letter-exchange"];
  const hasDeadLettered = exits.some(([exit]) => exit.startsWith(DEAD_LETTERED));
  return (
    <Balance>
      <Equation
        left={[
          { label: "Entered", value: entered },
          { label: "Present at the start", value: initial },
        ]}
        right={[{ label: "Still here", value: present }, ...exits.map(exitTerm)]}
      />
      <small>
        {!isReplicated(queue)
          ? "Counted since this node began to serve the queue."
          : "The counts survive restarts and changes of leader."}
        {hasDeadLettered && typeof deadLetterExchange === "string" && (
          <>
            {" "}
            Dead letters go to the exchange{" "}
            <ExchangeLink vhost={queue.vhost} name={deadLetterExchange} />.
          </>
        )}
        {!!queue.messages_dlx &&
          ` Target queues have yet to confirm ${plural(queue.messages_dlx, "dead letter")}.`}
      </small>
    </Balance>
  );
}

export function ExchangeBalance({ exchange }: { exchange: Exchange }) {
  if (!exchange.message_balance) return null;
  const { received, routed, unroutable, returned, copies, refused, duplicate } =
    exchange.message_balance;
  return (
    <Balance>
      <Equation
        left={[{ label: "Published", value: received }]}
        right={[
          { label: "Routed", value: routed, tone: "good" },
          discardTerm("unroutable", unroutable),
          { ...discardTerm("returned", returned), label: discardTitle("returned") },
        ]}
      />
      {refused + duplicate > 0 && (
        <Equation
          left={[{ label: "Copies for queues", value: copies }]}
          right={[
            // Another node may have counted the refusals of a node that has restarted since.
            { label: "Passed on", value: Math.max(0, copies - refused - duplicate), tone: "good" },
            { label: "Refused by their queue", value: refused, tone: "warn" },
            discardTerm("duplicate", duplicate),
          ]}
        />
      )}
      <small>Messages that clients published directly, counted since each node started.</small>
    </Balance>
  );
}
