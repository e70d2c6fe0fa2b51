import { exists, send } from "../api/client";
import { can } from "../api/session";
import type { Vhost } from "../api/types";
import { count, rate } from "../lib/format";
import { navigate, path } from "../lib/router";
import { Activity, DepthChart, RateChart, useHistory } from "../parts/charts";
import { VhostLink } from "../parts/links";
import { ConfirmRemoval } from "../parts/loss";
import { Permissions } from "../parts/Permissions";
import { numeric } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Check, Input, NameInput, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Badges, Name } from "../ui/text";

const labels = (vhost: Vhost) => [
  ...(vhost.tags ?? []),
  vhost.protected_from_deletion && "protected",
];

export function Vhosts() {
  return (
    <Page
      title="Virtual hosts"
      actions={
        can("administrator") && <Action label="Add virtual host" kind="primary" dialog={<Edit />} />
      }
    >
      <Listing<Vhost>
        url="vhosts"
        label="virtual hosts"
        hint="You need a permission entry to see a virtual host."
        columns={[
          { title: "Name", sort: "name", cell: (row) => <VhostLink name={row.name} /> },
          {
            title: "Description",
            search: ["description"],
            cell: (row) => <Name of={row.description} />,
          },
          { title: "Tags", search: ["tags"], cell: (row) => <Badges of={labels(row)} /> },
          { title: "Default queue type", cell: (row) => <Name of={row.default_queue_type} /> },
          numeric("Ready", (row) => count(row.messages_ready), "messages_ready"),
          numeric(
            "Unacked",
            (row) => count(row.messages_unacknowledged),
            "messages_unacknowledged",
          ),
          numeric(
            "Publish",
            (row) => rate(row.message_stats?.publish_details?.rate),
            "message_stats.publish_details.rate",
          ),
        ]}
      />
    </Page>
  );
}

export function VhostPage({ name }: { name: string }) {
  const resource = useHistory<Vhost>(path`vhosts/${name}`, "lengths", "msg_rates");
  const vhost = resource.data;
  return (
    <Page
      title={name}
      parent={["Virtual hosts", "vhosts"]}
      subtitle={
        vhost && (
          <>
            {vhost.description && <Name of={vhost.description} />}
            <Badges of={labels(vhost)} />
          </>
        )
      }
      actions={
        vhost && (
          <>
            {!vhost.protected_from_deletion && <Delete vhost={vhost} />}
            <Action label="Edit virtual host" dialog={<Edit vhost={vhost} />} />
          </>
        )
      }
    >
      <Loaded from={resource}>
        {(vhost) => (
          <>
            <Activity>
              <DepthChart of={vhost} />
              <RateChart of={vhost.message_stats} />
            </Activity>
            <Permissions vhost={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

const QUEUE_TYPES = ["classic", "quorum", "stream"];

function Edit({ vhost }: { vhost?: Vhost }) {
  const save = async (values: Values) => {
    const url = path`vhosts/${vhost?.name ?? values.text("name")}`;
    // PUT would silently replace the settings of an existing virtual host.
    if (!vhost && (await exists(url)))
      throw new Error("A virtual host with this name already exists.");
    await send("PUT", url, {
      description: values.text("description"),
      tags: values.list("tags"),
      default_queue_type: values.text("type"),
    });
    const protect = values.has("protected");
    if (protect !== (vhost?.protected_from_deletion ?? false))
      await send(protect ? "POST" : "DELETE", `${url}/deletion/protection`);
  };
  return (
    <FormDialog
      title={vhost ? "Edit virtual host" : "Add a virtual host"}
      submit="Save"
      done="Virtual host saved"
      onSubmit={save}
    >
      {!vhost && <NameInput />}
      <Input label="Description" name="description" defaultValue={vhost?.description} />
      <Input
        label="Tags"
        name="tags"
        defaultValue={vhost?.tags?.join(", ")}
        hint="Comma-separated."
      />
      <Select
        label="Default queue type"
        name="type"
        // The broker's default applies only when a virtual host is created.
        choices={vhost ? QUEUE_TYPES : [["", "Broker default"], ...QUEUE_TYPES]}
        initial={vhost?.default_queue_type}
      />
      <Check
        label="Protect from deletion"
        name="protected"
        initial={vhost?.protected_from_deletion}
      />
    </FormDialog>
  );
}

function Delete({ vhost }: { vhost: Vhost }) {
  const remove = async (url: string, values: Values) => {
    if (values.text("name") !== vhost.name) throw new Error("The name does not match.");
    await send("DELETE", url);
    navigate("vhosts", { vhost: "" });
  };
  return (
    <ConfirmRemoval
      label="Delete"
      title="Delete this virtual host?"
      done="Virtual host deleted"
      url={path`vhosts/${vhost.name}`}
      scope="queues"
      onSubmit={remove}
    >
      <p>
        <strong>
          <Name of={vhost.name} />
        </strong>{" "}
        will be permanently deleted with all its queues, exchanges, policies, permissions and
        messages. Its connections will be closed.
      </p>
      <Input label="Type its name to confirm" name="name" required />
    </ConfirmRemoval>
  );
}
