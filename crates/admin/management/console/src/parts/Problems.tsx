import { createContext, type ComponentChildren } from "preact";
import { useContext, useRef } from "preact/hooks";
import { refreshAll, useResource, type Resource } from "../api/resource";
import { can } from "../api/session";
import type { Scoped } from "../api/shapes";
import type { Problem, ProblemExample, ProblemList } from "../api/types";
import { count, dateTime, plural, visible } from "../lib/format";
import { href, path, withQuery } from "../lib/router";
import { Notice, Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name, Status } from "../ui/text";
import { toast } from "../ui/toast";
import { exchangePath, NodeLink, queuePath, routeTestPath } from "./links";

const Current = createContext<Resource<ProblemList>>({});

/** Polls the problems once for all components below it. */
export function ProblemsProvider({ children }: { children: ComponentChildren }) {
  return (
    <Current.Provider value={useResource<ProblemList>("problems")}>{children}</Current.Provider>
  );
}

/** The current problems, including those that are consequences of others. */
export const useProblems = () =>
  (useContext(Current).data?.problems ?? []).flatMap((problem) => [
    problem,
    ...problem.consequences,
  ]);

/** The problems of one queue or exchange. */
export function ObjectProblems({ type, vhost, name }: Scoped & { type: "queue" | "exchange" }) {
  const shared = useProblems().filter((problem) => problem.object.type === type);
  // The shared list names only a few of the affected objects.
  const isPartial = type === "queue" && shared.some((it) => it.count > it.examples.length);
  const own = useResource<ProblemList>(
    isPartial ? withQuery("problems", { vhost, queue: name }) : undefined,
  );
  const named = shared.flatMap((problem) => {
    const examples = problem.examples.filter((it) => it.vhost === vhost && it.name === name);
    // The command is for the first example.
    const command = examples[0] === problem.examples[0] ? problem.command : null;
    return examples.length > 0 ? { ...problem, examples, command, count: 1 } : [];
  });
  const problems = (isPartial && !own.pending && own.data?.problems) || named;
  return problems.length > 0 ? <ProblemList problems={problems} /> : null;
}

const toneOf = (problem: Problem) => (problem.severity === "critical" ? "bad" : "warn");

/** A link to the problems, in the colour of the most severe one. */
export function ProblemCount() {
  const { data, error } = useContext(Current);
  if (!data && !error) return null;
  const worst = data?.problems[0];
  return (
    <a class="health" href={href("")}>
      {error || !data ? (
        <Status tone="warn">Health unknown</Status>
      ) : worst ? (
        <Status tone={toneOf(worst)}>
          {plural(data.problems.length + data.omitted, "problem")}
        </Status>
      ) : (
        <Status tone="good">No problems</Status>
      )}
    </a>
  );
}

export function Problems() {
  const report = useContext(Current);
  // The page shows its own notice if the node stops responding.
  return (
    <Loaded from={report.data ? { data: report.data } : report}>
      {({ problems, omitted }) =>
        problems.length > 0 ? (
          <Section title="Needs attention">
            <ProblemList problems={problems} />
            {omitted > 0 && <small>{plural(omitted, "further problem")} not shown.</small>}
          </Section>
        ) : (
          !report.error && (
            <div class="card all-clear">
              <Status tone="good">
                <strong>Nothing needs attention</strong>
              </Status>
              <span class="muted">
                {can("monitoring")
                  ? "No problems were found in nodes, queues, journals, consumers or certificates."
                  : "No problems were found in the queues of your virtual hosts."}
              </span>
            </div>
          )
        )
      }
    </Loaded>
  );
}

/** What stopping a node would affect. It is not polled, because each check queries every queue. */
export function StopCheck({ node }: { node: string }) {
  const check = useResource<{ safe: boolean; reasons: Problem[] }>(path`nodes/${node}/stop-check`, {
    poll: false,
  });
  return (
    <Section
      title="Is it safe to stop this node?"
      actions={
        <button type="button" onClick={refreshAll}>
          Check again
        </button>
      }
    >
      <Loaded from={check}>
        {({ safe, reasons }) => (
          <>
            <Notice tone={!safe ? "bad" : reasons.length > 0 ? "warn" : "good"}>
              <strong>{safe ? "Safe to stop." : "Not safe to stop."}</strong>{" "}
              {safe && "The metadata, quorum queues and journal pairs would stay available. "}
              {safe && reasons.length > 0 && "Note the effects below. "}
              Checked on {dateTime(check.loadedAt)}.
            </Notice>
            {reasons.length > 0 && <ProblemList problems={reasons} />}
          </>
        )}
      </Loaded>
    </Section>
  );
}

function ProblemList({ problems }: { problems: Problem[] }) {
  return (
    <div class="card">
      {problems.map((problem) => (
        <article class="problem" key={problem.kind + problem.summary + problem.cause}>
          <header>
            <Severity of={problem} />
            <h3>{visible(problem.summary)}</h3>
          </header>
          <Explanation problem={problem} />
        </article>
      ))}
    </div>
  );
}

const Severity = ({ of }: { of: Problem }) => (
  <Status tone={toneOf(of)}>{of.severity === "critical" ? "Critical" : "Warning"}</Status>
);

function Explanation({ problem }: { problem: Problem }) {
  const { examples, consequences } = problem;
  const keys = examples.flatMap(({ vhost, name, routing_keys = [] }) =>
    routing_keys.map((key) => ({ ...key, exchange: { vhost: vhost ?? "", name } })),
  );
  return (
    <dl>
      <dt>Cause</dt>
      <dd>{visible(problem.cause)}</dd>
      {examples.length > 0 && (
        <>
          <dt>Affects</dt>
          <dd class="examples">
            {examples.map((example) => (
              <span>
                <ExampleLink problem={problem} example={example} />{" "}
                {example.detail && <span class="muted">({visible(example.detail)})</span>}
              </span>
            ))}
            {problem.count > examples.length && (
              <span class="muted">and {count(problem.count - examples.length)} more</span>
            )}
          </dd>
        </>
      )}
      {keys.length > 0 && (
        <>
          <dt>Routing keys</dt>
          <dd>
            {keys.map(({ exchange, routing_key, near_match }) => (
              <div>
                <Name of={routing_key || "(empty)"} to={routeTestPath(exchange, routing_key)} />{" "}
                {examples.length > 1 && `on ${visible(exchange.name)} `}
                {near_match && <span class="muted">nearly matches {visible(near_match)}</span>}
              </div>
            ))}
          </dd>
        </>
      )}
      <dt>Remedy</dt>
      <dd>
        {problem.remedy.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part))}{" "}
        <a href={problem.manual}>Read the manual</a>
        {problem.command && <Command text={problem.command} />}
      </dd>
      {consequences.length > 0 && (
        <>
          <dt>Effects</dt>
          <dd>
            {consequences.map((effect) => (
              <details class="problem">
                <summary>
                  <Status tone={toneOf(effect)}>{visible(effect.summary)}</Status>
                </summary>
                <Explanation problem={effect} />
              </details>
            ))}
          </dd>
        </>
      )}
    </dl>
  );
}

/** The tab of a queue that shows the cause of a problem, by its kind. */
const QUEUE_TABS: Record<string, string> = {
  consumers_too_slow: "?tab=consumers",
  consumer_stuck: "?tab=unacknowledged",
  message_redelivered_in_loop: "?tab=messages",
  group_parked: "?tab=groups&show=parked",
  messages_set_aside: "?tab=messages",
  group_blocked: "?tab=groups",
  group_table_full: "?tab=groups",
};

function ExampleLink({
  problem,
  example: { vhost, name },
}: {
  problem: Problem;
  example: ProblemExample;
}) {
  const { type } = problem.object;
  if (type === "shovel") return <Name of={name} to="shovels" />;
  if (type === "federation") return <Name of={name} to="federation" />;
  if (type === "vhost") return <Name of={name} to="limits" />;
  if (type === "exchange" && vhost != null)
    return <Name of={name} to={exchangePath({ vhost, name })} />;
  if (vhost != null)
    return <Name of={name} to={queuePath({ vhost, name }) + (QUEUE_TABS[problem.kind] ?? "")} />;
  if (type === "node") return <NodeLink name={name} />;
  if (type === "connection") return <Name of={name} to={path`connections/${name}`} />;
  return <Name of={name} to={type === "journal" ? "journals" : undefined} />;
}

/** Copies the text as shown, so that control characters in a name never reach a terminal. */
function Command({ text }: { text: string }) {
  const code = useRef<HTMLElement>(null);
  const copy = () => {
    getSelection()?.selectAllChildren(code.current!);
    // `navigator.clipboard` is not available over plain HTTP.
    if (document.execCommand("copy")) toast("Command copied");
  };
  return (
    <div class="command">
      <code ref={code}>{visible(text)}</code>
      <button type="button" class="quiet" onClick={copy}>
        Copy
      </button>
    </div>
  );
}
