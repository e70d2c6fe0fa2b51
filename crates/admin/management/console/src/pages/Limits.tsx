import { send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import { count } from "../lib/format";
import { path } from "../lib/router";
import { useScope } from "../parts/links";
import { UserSelect, VhostSelect } from "../parts/selects";
import { DataTable, numeric, rowActions } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Input, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page, Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";

const KINDS = {
  vhost: {
    title: "Virtual host",
    names: ["max-connections", "max-queues", "max-storage-bytes"],
    Owner: VhostSelect,
  },
  user: { title: "User", names: ["max-connections", "max-channels"], Owner: UserSelect },
};

type Kind = keyof typeof KINDS;

interface Limit {
  owner: string;
  name: string;
  value: number;
}

export function Limits() {
  return (
    <Page title="Limits">
      <LimitTable kind="vhost" url={useScope("vhost-limits").url} />
      {can("administrator") && <LimitTable kind="user" url="user-limits" />}
    </Page>
  );
}

function LimitTable({ kind, url }: { kind: Kind; url: string }) {
  const owners = useResource<(Record<Kind, string> & { value: Record<string, number> })[]>(url);
  const { title } = KINDS[kind];
  const label = `${title.toLowerCase()} limits`;
  return (
    <Section
      title={`${title} limits`}
      actions={
        can("administrator") && (
          <Action label={`Set ${title.toLowerCase()} limit`} dialog={<Edit kind={kind} />} />
        )
      }
    >
      <Loaded from={owners}>
        {(owners) => (
          <DataTable<Limit>
            label={label}
            rows={owners.flatMap((row) =>
              Object.entries(row.value).map(([name, value]) => ({ owner: row[kind], name, value })),
            )}
            columns={[
              { title, cell: (limit) => <Name of={limit.owner} /> },
              { title: "Limit", cell: (limit) => limit.name },
              numeric("Value", (limit) => (limit.value < 0 ? "Unlimited" : count(limit.value))),
              can("administrator") &&
                rowActions((limit) => (
                  <>
                    <Action label="Edit" kind="quiet" dialog={<Edit kind={kind} limit={limit} />} />
                    <Remove kind={kind} limit={limit} />
                  </>
                )),
            ]}
          />
        )}
      </Loaded>
    </Section>
  );
}

function Edit({ kind, limit }: { kind: Kind; limit?: Limit }) {
  const { names, Owner } = KINDS[kind];
  const save = (values: Values) => {
    const { owner, name } = limit ?? { owner: values.text(kind), name: values.text("name") };
    return send("PUT", path`${kind}-limits/${owner}/${name}`, {
      value: Number(values.text("value")),
    });
  };
  return (
    <FormDialog
      title={`Set ${limit?.name ?? "a limit"}`}
      submit="Save"
      done="Limit saved"
      onSubmit={save}
    >
      {!limit && (
        <Row>
          <Owner />
          <Select label="Limit" name="name" choices={names} />
        </Row>
      )}
      <Input
        label="Value"
        name="value"
        type="number"
        min={-1}
        required
        defaultValue={limit && String(limit.value)}
        hint="0 allows none, and -1 any number."
      />
    </FormDialog>
  );
}

function Remove({ kind, limit: { owner, name } }: { kind: Kind; limit: Limit }) {
  return (
    <Confirm
      inRow
      label="Remove"
      title="Remove this limit?"
      done="Limit removed"
      onSubmit={() => send("DELETE", path`${kind}-limits/${owner}/${name}`)}
    >
      <p>
        <strong>
          <Name of={owner} />
        </strong>{" "}
        will no longer be restricted by {name}.
      </p>
    </Confirm>
  );
}
