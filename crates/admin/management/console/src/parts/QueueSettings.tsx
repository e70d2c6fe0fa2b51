// The settings of a running queue, where each comes from, and changes to them.
import { request } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Queue, QueueSetting } from "../api/types";
import { visible } from "../lib/format";
import { withQuery } from "../lib/router";
import { DataTable } from "../ui/DataTable";
import { Action, FormDialog, openDialog } from "../ui/dialog";
import type { Values } from "../ui/Form";
import { Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Name } from "../ui/text";
import { queuePath } from "./links";
import { countLoss, RemovalDialog } from "./loss";
import { changeableKeys } from "./suggestions";

const settingsPath = (queue: Queue) => `${queuePath(queue)}/settings`;

export function QueueSettings({ queue }: { queue: Queue }) {
  const settings = useResource<QueueSetting[]>(settingsPath(queue));
  const change = can("policymaker") && settings.data && (
    <Action label="Change settings" dialog={<Change queue={queue} settings={settings.data} />} />
  );
  return (
    <Section title="Settings" actions={change}>
      <Loaded from={settings}>
        {(rows) => (
          <DataTable<QueueSetting>
            label="settings"
            rows={rows}
            hint="Rates, limits, back-off and groups appear here. They can be changed while the queue runs."
            columns={[
              { title: "Setting", cell: (row) => <Name of={row.name} /> },
              { title: "Value", cell: (row) => <Name of={row.value} /> },
              { title: "Source", cell: (row) => visible(row.source) },
              { title: "Not applied", cell: (row) => visible(row.overruled.join("; ")) },
            ]}
          />
        )}
      </Loaded>
    </Section>
  );
}

/** Returns the broker's warning, if it has one. */
async function put(url: string, body: object) {
  const headers = { "Content-Type": "application/json" };
  const response = await request(url, { method: "PUT", headers, body: JSON.stringify(body) });
  return response.headers.get("x-leveret-warning") ?? undefined;
}

const toValue = (text: unknown) => (/^-?\d+(\.\d+)?$/.test(String(text)) ? Number(text) : text);

function Change({ queue, settings }: { queue: Queue; settings: QueueSetting[] }) {
  const url = settingsPath(queue);
  const done = "Settings changed";
  const overridden = settings.filter(({ source }) => source === "override");
  const initial = Object.fromEntries(overridden.map(({ name, value }) => [name, value]));
  const submit = async (values: Values) => {
    const wanted = readTable(values, "overrides");
    const changed = Object.keys({ ...initial, ...wanted }).filter(
      (key) => wanted[key] !== initial[key],
    );
    const body = Object.fromEntries(changed.map((key) => [key, toValue(wanted[key] ?? null)]));
    const loss = await countLoss("PUT", url, body);
    if (loss.queue_count === 0) return put(withQuery(url, { shown: loss.token }), body);
    openDialog(
      <RemovalDialog
        title="Apply the new limit?"
        submit="Apply"
        done={done}
        method="PUT"
        scope="limits"
        url={url}
        body={body}
        onSubmit={(url) => put(url, body)}
      >
        <p>The queue is over this limit.</p>
      </RemovalDialog>,
    );
    return "Confirm the new limit to apply it.";
  };
  return (
    <FormDialog title="Change settings" submit="Change" done={done} onSubmit={submit}>
      <p>
        Each value replaces that of the argument and the policy, and applications can go on
        declaring the queue as before. Enter <code>none</code> to remove a limit. Remove a row to
        undo its change.
      </p>
      <TableEditor
        label="Overrides"
        name="overrides"
        initial={initial}
        suggestions={changeableKeys(queue.type === "quorum")}
      />
    </FormDialog>
  );
}
