import { send } from "../api/client";
import { can } from "../api/session";
import type { Policy, PolicyDryRun } from "../api/types";
import { path, useParam } from "../lib/router";
import { useScope } from "../parts/links";
import { asShown, ConfirmRemoval, countLoss } from "../parts/loss";
import { PolicyPreview } from "../parts/PolicyPreview";
import { VhostSelect } from "../parts/selects";
import { OPERATOR_POLICY_KEYS, POLICY_KEYS } from "../parts/suggestions";
import { numeric, rowActions } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Input, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page, Tabs } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Badges, Name, Pairs } from "../ui/text";

const QUEUE_TARGETS = ["queues", "classic_queues", "quorum_queues", "streams"];

const KINDS = [
  {
    id: "policies",
    label: "Policies",
    noun: "policy",
    tag: "policymaker",
    keys: POLICY_KEYS,
    targets: [...QUEUE_TARGETS, "exchanges", "all"],
    hint: "A policy configures the queues and exchanges whose names match its pattern.",
  },
  {
    id: "operator-policies",
    label: "Operator policies",
    noun: "operator policy",
    tag: "administrator",
    keys: OPERATOR_POLICY_KEYS,
    targets: QUEUE_TARGETS,
    hint: "An operator policy sets limits that arguments and policies cannot exceed.",
  },
] as const;

type Kind = (typeof KINDS)[number];

export function Policies() {
  const tab = useParam("tab");
  const kind = KINDS.find(({ id }) => id === tab) ?? KINDS[0];
  return (
    <Page
      title="Policies"
      actions={
        can(kind.tag) && (
          <Action label={`Add ${kind.noun}`} kind="primary" dialog={<Edit kind={kind} />} />
        )
      }
    >
      <Tabs tabs={KINDS.map((kind) => ({ ...kind, content: <PolicyTable kind={kind} /> }))} />
    </Page>
  );
}

function PolicyTable({ kind }: { kind: Kind }) {
  const { url, vhostColumn } = useScope(kind.id);
  return (
    <Listing<Policy>
      url={url}
      label={kind.label.toLowerCase()}
      hint={kind.hint}
      columns={[
        { title: "Name", sort: "name", cell: (row) => <Name of={row.name} /> },
        vhostColumn,
        {
          title: "Pattern",
          search: ["pattern"],
          cell: (row) => (
            <code>
              <Name of={row.pattern} />
            </code>
          ),
        },
        { title: "Applies to", sort: "apply-to", cell: (row) => <Badges of={[row["apply-to"]]} /> },
        {
          title: "Definition",
          search: ["definition"],
          cell: (row) => <Pairs of={row.definition} />,
        },
        numeric("Priority", (row) => row.priority, "priority"),
        can(kind.tag) &&
          rowActions((row) => (
            <>
              <Action label="Edit" kind="quiet" dialog={<Edit kind={kind} policy={row} />} />
              <Delete kind={kind} policy={row} />
            </>
          )),
      ]}
    />
  );
}

function Edit({ kind, policy }: { kind: Kind; policy?: Policy }) {
  const locate = (values: Values) => {
    const { vhost, name } = policy ?? { vhost: values.text("vhost"), name: values.text("name") };
    return path`${kind.id}/${vhost}/${name}`;
  };
  const read = (values: Values) => ({
    pattern: values.text("pattern"),
    priority: Number(values.text("priority")),
    "apply-to": values.text("target"),
    definition: readTable(values, "definition"),
  });
  const dryRun = async (values: Values) => {
    const [effects, loss] = await Promise.all([
      send<PolicyDryRun>("POST", `dry-run/${locate(values)}`, read(values)),
      countLoss("PUT", locate(values), read(values)),
    ]);
    return { ...effects, loss };
  };
  const save = async (values: Values) => {
    if (!values.has("accept")) {
      // The preview on screen may be older than the form.
      const loss = await countLoss("PUT", locate(values), read(values));
      if (loss.queue_count > 0)
        throw new Error(
          "Queues would lose messages. Check the preview, and accept the loss to save.",
        );
      values.set("shown", loss.token);
    }
    await send("PUT", asShown(locate(values), values), read(values));
  };
  const targets = new Set([...kind.targets, policy?.["apply-to"] ?? "queues"]);
  return (
    <FormDialog
      title={`${policy ? "Edit" : "Add"} ${kind.noun}`}
      submit="Save"
      done="Policy saved"
      onSubmit={save}
    >
      {!policy && (
        <Row>
          <Input label="Name" name="name" required hint="Replaces a policy of the same name." />
          <VhostSelect />
        </Row>
      )}
      <Input
        label="Pattern"
        name="pattern"
        required={!policy}
        defaultValue={policy?.pattern}
        hint="A regular expression for names; .* matches all."
      />
      <Row>
        <Select
          label="Applies to"
          name="target"
          choices={[...targets]}
          initial={policy?.["apply-to"]}
        />
        <Input
          label="Priority"
          name="priority"
          type="number"
          defaultValue={String(policy?.priority ?? 0)}
          hint="The highest matching one applies."
        />
      </Row>
      <TableEditor
        label="Definition"
        name="definition"
        initial={policy?.definition}
        suggestions={kind.keys}
      />
      <PolicyPreview dryRun={dryRun} />
    </FormDialog>
  );
}

function Delete({ kind, policy }: { kind: Kind; policy: Policy }) {
  return (
    <ConfirmRemoval
      inRow
      label="Delete"
      title={`Delete this ${kind.noun}?`}
      done="Policy deleted"
      url={path`${kind.id}/${policy.vhost}/${policy.name}`}
      scope="limits"
    >
      <p>
        The objects that{" "}
        <strong>
          <Name of={policy.name} />
        </strong>{" "}
        applies to will get the next matching policy, if there is one. These settings will be
        deleted:
      </p>
      <Pairs of={policy.definition} />
    </ConfirmRemoval>
  );
}
