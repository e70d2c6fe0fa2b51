import { exists, send } from "../api/client";
import { useResource } from "../api/resource";
import { path } from "../lib/router";
import { DataTable, rowActions } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Input, Row } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";
import { UserLink, VhostLink } from "./links";
import { UserSelect, VhostSelect } from "./selects";

interface Permission {
  vhost: string;
  user: string;
  exchange?: string;
  configure?: string;
  write: string;
  read: string;
}

const RIGHTS = { configure: "Configure", write: "Write", read: "Read" };

const KINDS = [
  {
    collection: "permissions",
    title: "Permissions",
    rights: ["configure", "write", "read"],
    matches: "queue and exchange names",
    hint: "A user needs a permission entry to use a virtual host.",
    loss: "The user loses all access to the virtual host.",
  },
  {
    collection: "topic-permissions",
    title: "Topic permissions",
    rights: ["write", "read"],
    matches: "routing keys",
    hint: "Without topic permissions, every routing key is allowed.",
    loss: "The user may then use every routing key of this exchange.",
  },
] as const;

type Kind = (typeof KINDS)[number];
type Owner = { user: string; vhost?: undefined } | { vhost: string; user?: undefined };

/** The permissions and topic permissions of a user or of a virtual host. */
export function Permissions(owner: Owner) {
  return (
    <>
      {KINDS.map((kind) => (
        <PermissionTable kind={kind} owner={owner} />
      ))}
    </>
  );
}

export const GrantAccess = ({ user }: { user: string }) => (
  <Edit kind={KINDS[0]} given={{ user }} />
);

function PermissionTable({ kind, owner }: { kind: Kind; owner: Owner }) {
  const parent = owner.user === undefined ? path`vhosts/${owner.vhost}` : path`users/${owner.user}`;
  const permissions = useResource<Permission[]>(`${parent}/${kind.collection}`);
  const label = kind.title.toLowerCase();
  return (
    <Section
      title={kind.title}
      actions={<Action label={`Set ${label}`} dialog={<Edit kind={kind} given={owner} />} />}
    >
      <Loaded from={permissions}>
        {(rows) => (
          <DataTable<Permission>
            label={label}
            rows={rows}
            hint={kind.hint}
            columns={[
              owner.user
                ? { title: "Virtual host", cell: (row) => <VhostLink name={row.vhost} /> }
                : { title: "User", cell: (row) => <UserLink name={row.user} /> },
              kind.collection === "topic-permissions" && {
                title: "Exchange",
                cell: (row) => <Name of={row.exchange} />,
              },
              ...kind.rights.map((right) => ({
                title: RIGHTS[right],
                cell: (row: Permission) => (
                  <code>
                    <Name of={row[right]} />
                  </code>
                ),
              })),
              rowActions((row) => (
                <>
                  <Action label="Edit" kind="quiet" dialog={<Edit kind={kind} given={row} />} />
                  <Remove kind={kind} permission={row} />
                </>
              )),
            ]}
          />
        )}
      </Loaded>
    </Section>
  );
}

function Edit({ kind, given }: { kind: Kind; given: Partial<Permission> }) {
  const save = async (values: Values) => {
    const { vhost = values.text("vhost"), user = values.text("user") } = given;
    const url = path`${kind.collection}/${vhost}/${user}`;
    const entry = values.has("exchange") ? url + path`/${values.text("exchange")}` : url;
    // PUT would silently replace an entry that may be narrower.
    if (given.read === undefined && (await exists(entry)))
      throw new Error("This user already has such an entry. Choose Edit in its row to change it.");
    await send("PUT", url, Object.fromEntries(values));
  };
  return (
    <FormDialog
      title={`Set ${kind.title.toLowerCase()}`}
      submit="Save"
      done="Permissions saved"
      onSubmit={save}
    >
      {!given.vhost && <VhostSelect />}
      {!given.user && <UserSelect />}
      {kind.collection === "topic-permissions" && (
        <Input
          label="Exchange"
          name="exchange"
          required
          defaultValue={given.exchange}
          readOnly={given.exchange !== undefined}
        />
      )}
      <Row>
        {kind.rights.map((right) => (
          <Input label={RIGHTS[right]} name={right} defaultValue={given[right]} />
        ))}
      </Row>
      <small>
        Regular expressions for {kind.matches}. An empty one allows nothing, and <code>.*</code>{" "}
        everything.
      </small>
    </FormDialog>
  );
}

function Remove({
  kind,
  permission: { vhost, user, exchange },
}: {
  kind: Kind;
  permission: Permission;
}) {
  // Without an exchange, the request would remove the topic permissions of all exchanges.
  const url =
    exchange === undefined
      ? path`permissions/${vhost}/${user}`
      : path`topic-permissions/${vhost}/${user}/${exchange || "amq.default"}`;
  return (
    <Confirm
      inRow
      label="Remove"
      title="Remove this entry?"
      done="Permissions removed"
      onSubmit={() => send("DELETE", url)}
    >
      <p>
        This affects{" "}
        <strong>
          <Name of={user} />
        </strong>{" "}
        in{" "}
        <strong>
          <Name of={vhost} />
        </strong>
        . {kind.loss}
      </p>
    </Confirm>
  );
}
