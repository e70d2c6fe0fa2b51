import { useState } from "preact/hooks";
import { send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Activation, ActivationCopy, Journal } from "../api/types";
import { bytes, count, duration, plural, visible, yesNo } from "../lib/format";
import { path } from "../lib/router";
import { NodeLink } from "../parts/links";
import { NodeSelect, useNames } from "../parts/selects";
import { DataTable, Disclosure, numeric } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { NameInput, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Empty, Facts, Notice, Page, Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name, Status } from "../ui/text";

const HEALTH = {
  healthy: ["good", "Healthy"],
  degraded: ["warn", "Degraded"],
  starting: ["bad", "Not served yet"],
  down: ["bad", "Down"],
} as const;

export function Journals() {
  const journals = useResource<Journal[]>("journals");
  // Without `stale`, each poll would need a majority and commit a metadata entry.
  const activations = useResource<Activation[]>("activation?stale=true");
  return (
    <Page
      title="Journals"
      subtitle="A journal stores classic queues on one node, or as a pair on two. A copy may activate only if its activation sequence shows that it is current."
      actions={
        can("administrator") && <Action label="Create journal" kind="primary" dialog={<Create />} />
      }
    >
      {activations.error && !journals.error && (
        <Notice tone="warn">
          The current state of the copies is unknown: {visible(activations.error.message)}
        </Notice>
      )}
      <Loaded from={journals}>
        {(journals) =>
          journals.length === 0 ? (
            <Empty title="No named journals">
              Create one, then declare queues with its name as the argument x-journal.
            </Empty>
          ) : (
            journals.map((journal) => (
              <JournalView
                key={journal.name}
                journal={journal}
                activation={activations.data?.find((item) => item.journal === journal.name)}
              />
            ))
          )
        }
      </Loaded>
    </Page>
  );
}

function JournalView({ journal, activation }: { journal: Journal; activation?: Activation }) {
  const [open, setOpen] = useState<string>();
  return (
    <Section
      title={visible(journal.name)}
      actions={can("administrator") && <Actions journal={journal} />}
    >
      <div class="subtitle">
        {activation && (
          <>
            <Status tone={HEALTH[activation.health][0]}>{HEALTH[activation.health][1]}</Status>
            <span>{visible(activation.summary)}</span>
          </>
        )}
        <span>{plural(journal.queues, "queue")}</span>
        {journal.coordinated_sequence !== null && (
          <span>Activation sequence {journal.coordinated_sequence}</span>
        )}
        {activation?.claim_open && <span>Activation in progress</span>}
        {activation?.lock && (
          <span>
            Lock held by <Name of={activation.lock.node} />
          </span>
        )}
      </div>
      {activation && (
        <DataTable<ActivationCopy>
          label="copies"
          rows={activation.copies}
          detail={(copy) => copy.node === open && copy.details && <Details {...copy.details} />}
          columns={[
            { title: "Node", cell: (copy) => <NodeLink name={copy.node} /> },
            { title: "Role", cell: (copy) => <Role copy={copy} /> },
            { title: "State", cell: (copy) => <Name of={copy.state} /> },
            numeric("Local sequence", (copy) => count(copy.local_sequence)),
            { title: "Class", cell: (copy) => <Name of={copy.class} /> },
            { title: "May activate", cell: (copy) => yesNo(copy.may_activate) },
            {
              title: "Why not",
              kind: "prose",
              cell: (copy) => !copy.may_activate && copy.wait_reason,
            },
            {
              title: "Details",
              cell: (copy) =>
                copy.details && (
                  <Disclosure id={copy.node} open={open} setOpen={setOpen}>
                    Details
                  </Disclosure>
                ),
            },
          ]}
        />
      )}
    </Section>
  );
}

function Details(details: NonNullable<ActivationCopy["details"]>) {
  return (
    <Facts
      of={{
        "State file": details.state_file_summary,
        "Operations awaiting confirmation": count(details.unconfirmed_operations),
        "Not acknowledged by the backup": bytes(details.backup_lag_bytes),
        "Oldest unacknowledged request": duration(details.backup_lag_ms || undefined),
        Activations: count(details.counts.activations),
        Takeovers: count(details.counts.takeovers),
        "Saved copies":
          details.saved.map((copy) => `${copy.name} (${bytes(copy.bytes)})`).join(", ") || "None",
      }}
    />
  );
}

function Role({ copy }: { copy: ActivationCopy }) {
  if (!copy.running) return <Status tone="bad">Unreachable</Status>;
  if (copy.serves) return <Status tone="good">Active</Status>;
  return copy.may_activate ? (
    <Status tone="idle">Passive</Status>
  ) : (
    <Status tone="warn">Not eligible</Status>
  );
}

function Actions({ journal }: { journal: Journal }) {
  const url = path`journals/${journal.name}`;
  return (
    <>
      {journal.backup ? (
        <Confirm
          label="Remove backup"
          title="Remove the backup?"
          done="Backup removed"
          onSubmit={() => send("DELETE", `${url}/backup`)}
        >
          <p>
            <Name of={journal.backup} /> will stop replicating{" "}
            <strong>
              <Name of={journal.name} />
            </strong>
            . Its {plural(journal.queues, "queue")} will depend on a single node and disk. Messages
            that are intact only on the backup will be lost.
          </p>
        </Confirm>
      ) : (
        <Action
          label="Add backup"
          dialog={
            <FormDialog
              title="Add a backup"
              submit="Add backup"
              done="Backup added"
              onSubmit={(values) => send("PUT", `${url}/backup`, { node: values.text("node") })}
            >
              <NodeSelect except={journal.nodes} />
            </FormDialog>
          }
        />
      )}
      {journal.queues === 0 && (
        <Confirm
          label="Delete"
          title="Delete this journal?"
          done="Journal deleted"
          onSubmit={() => send("DELETE", url)}
        >
          <p>
            <strong>
              <Name of={journal.name} />
            </strong>{" "}
            has no queues. Declarations that name it will fail.
          </p>
        </Confirm>
      )}
    </>
  );
}

function Create() {
  const nodes = useNames("nodes");
  const create = (values: Values) =>
    send("PUT", path`journals/${values.text("name")}`, {
      node: values.text("node"),
      backup: values.text("backup"),
    });
  return (
    <FormDialog title="Create a journal" submit="Create" done="Journal created" onSubmit={create}>
      <NameInput />
      <Row>
        <Select label="Node" name="node" required choices={nodes} />
        <Select label="Backup" name="backup" choices={[["", "None"], ...nodes]} />
      </Row>
    </FormDialog>
  );
}
