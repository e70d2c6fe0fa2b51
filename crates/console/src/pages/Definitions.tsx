import { download, send } from "../api/client";
import { refreshAll } from "../api/resource";
import { path, useParam } from "../lib/router";
import { useNames } from "../parts/selects";
import { Input, Select } from "../ui/fields";
import { Form, type Values } from "../ui/Form";
import { Page, Section } from "../ui/layout";
import { toast } from "../ui/toast";

function definitionsPath(values: Values) {
  const vhost = values.text("vhost");
  return vhost ? path`definitions/${vhost}` : "definitions";
}

const exportFile = (values: Values) =>
  download(definitionsPath(values), `definitions-${new Date().toISOString().slice(0, 10)}.json`);

async function importFile(values: Values) {
  // A failed import may have been applied in part.
  await send("POST", definitionsPath(values), values.get("file") as File).finally(refreshAll);
  toast("Definitions imported");
}

export function Definitions() {
  const vhosts = useNames("vhosts");
  const selected = useParam("vhost");
  const scope = (label: string) => (
    <Select
      key={selected}
      label={label}
      name="vhost"
      choices={[["", "All virtual hosts"], ...vhosts]}
      initial={selected}
    />
  );
  return (
    <Page
      title="Definitions"
      subtitle="Users, permissions, virtual hosts, policies, queues, exchanges and bindings as JSON. Messages are not included."
    >
      <Section title="Export">
        <div class="card padded">
          <Form submit="Download" onSubmit={exportFile}>
            <p>An export of all virtual hosts contains password hashes. Store it securely.</p>
            {scope("Export from")}
          </Form>
        </div>
      </Section>
      <Section title="Import">
        <div class="card padded">
          <Form submit="Import" onSubmit={importFile}>
            <p>
              Users, permissions and policies in the file replace those of the same name, including
              their passwords. Nothing else is removed.
            </p>
            {scope("Import into")}
            <Input
              label="Definitions file"
              name="file"
              type="file"
              accept=".json,application/json"
              required
            />
          </Form>
        </div>
      </Section>
    </Page>
  );
}
