import { send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Scoped } from "../api/shapes";
import type { PlanReport, Queue, QuorumMember } from "../api/types";
import { count, plural } from "../lib/format";
import { path } from "../lib/router";
import { DataTable, numeric, rowActions } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Facts, Notice, Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Badges, Name, Status } from "../ui/text";
import { NodeLink } from "./links";
import { NodeSelect } from "./selects";

const INDEXES = [
  "Term",
  "Last Log Index",
  "Commit Index",
  "Last Applied",
  "Snapshot Index",
] as const;

const quorumPath = ({ vhost, name }: Scoped) => path`queues/quorum/${vhost}/${name}`;

/** The Raft members of a replicated queue or stream, and what the reconciler will do about them. */
export function Members({ queue }: { queue: Queue }) {
  const url = quorumPath(queue);
  const status = useResource<QuorumMember[]>(`${url}/status`);
  const plan = useResource<PlanReport>(`${url}/plan`);
  const lag = (member: QuorumMember) =>
    plan.data?.members.find(({ node }) => node === member["Node Name"].split("@").pop())?.behind;
  const add = (
    <FormDialog
      title="Add a member"
      submit="Add member"
      done="Member added"
      onSubmit={(values) => send("POST", `${url}/replicas/add`, { node: values.text("node") })}
    >
      <p>The new member copies the queue, and votes once it has caught up.</p>
      <NodeSelect except={queue.members} />
    </FormDialog>
  );

  return (
    <>
      <Section
        title="Members"
        actions={can("administrator") && <Action label="Add member" dialog={add} />}
      >
        <Loaded from={status}>
          {(members) => (
            <DataTable<QuorumMember>
              label="members"
              rows={members}
              columns={[
                { title: "Node", cell: (member) => <NodeLink name={member["Node Name"]} /> },
                { title: "State", cell: (member) => <MemberState member={member} /> },
                {
                  title: "Membership",
                  cell: (member) => (
                    <Badges of={[member.Membership, member.Hibernated === true && "hibernating"]} />
                  ),
                },
                numeric("Lag", (member) => count(lag(member))),
                ...INDEXES.map((title) =>
                  numeric<QuorumMember>(
                    title.charAt(0) + title.slice(1).toLowerCase(),
                    ({ [title]: value }) => count(typeof value === "number" ? value : undefined),
                  ),
                ),
                can("administrator") &&
                  rowActions((member) => <MemberActions url={url} member={member} />),
              ]}
            />
          )}
        </Loaded>
      </Section>
      <Section title="Reconciliation plan">
        <Loaded from={plan}>{(plan) => <PlanView plan={plan} />}</Loaded>
      </Section>
    </>
  );
}

function MemberState({ member: { "Raft State": state, Warning } }: { member: QuorumMember }) {
  const tone = state !== "leader" && state !== "follower" ? "bad" : Warning ? "warn" : "good";
  return <Status tone={tone}>{[state, Warning].filter(Boolean).join(", ")}</Status>;
}

function MemberActions({ url, member }: { url: string; member: QuorumMember }) {
  const node = member["Node Name"];
  const transfer = (
    <FormDialog
      title="Transfer leadership?"
      submit="Make leader"
      done="Leadership transferred"
      onSubmit={() => send("PUT", `${url}/leader`, { node })}
    >
      <p>
        The queue pauses briefly while <Name of={node} /> takes over.
      </p>
    </FormDialog>
  );
  return (
    <>
      {member["Raft State"] === "follower" && (
        <Action label="Make leader" kind="quiet" dialog={transfer} />
      )}
      <Confirm
        inRow
        label="Remove"
        title="Remove this member?"
        done="Member removed"
        onSubmit={() => send("DELETE", `${url}/replicas/delete`, { node })}
      >
        <p>
          The replica on <Name of={node} /> will be deleted, which leaves fewer copies of each
          message. The reconciler may add a member again if the queue falls below its target size.
        </p>
      </Confirm>
    </>
  );
}

export function QueuePlan({ queue }: { queue: Scoped }) {
  const plan = useResource<PlanReport>(`${quorumPath(queue)}/plan`);
  return (
    <div class="section">
      <Loaded from={plan}>{(plan) => <PlanView plan={plan} />}</Loaded>
    </div>
  );
}

function PlanView({ plan }: { plan: PlanReport }) {
  return (
    <>
      {plan.last_failure && <Notice tone="bad">The last step failed: {plan.last_failure}</Notice>}
      {plan.blockers.map(({ reason }) => (
        <Notice tone="warn">Blocked: {reason}</Notice>
      ))}
      <Facts
        of={{
          "Target size": plan.target ? plural(plan.target, "member") : "None",
          "Size after the plan": plural(plan.size_afterwards, "member"),
          Steps:
            plan.steps.length === 0 ? (
              "None"
            ) : (
              <ol>
                {plan.steps.map(({ step, reason }) => (
                  <li>
                    {step} <span class="muted">({reason})</span>
                  </li>
                ))}
              </ol>
            ),
        }}
      />
    </>
  );
}
