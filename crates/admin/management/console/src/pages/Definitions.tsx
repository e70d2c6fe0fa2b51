import { useState } from "preact/hooks";
import { download, send } from "../api/client";
import type { ImportDryRun } from "../api/types";
import { path, useParam } from "../lib/router";
import { ImportPreview } from "../parts/ImportPreview";
import { useNames } from "../parts/selects";
import { Action, FormDialog } from "../ui/dialog";
import { Input, Select } from "../ui/fields";
import { Form, type Values } from "../ui/Form";
import { Page, Section } from "../ui/layout";
import { Name } from "../ui/text";

function definitionsPath(values: Values) {
  const vhost = values.text("vhost");
  return vhost ? path`definitions/${vhost}` : "definitions";
}

const exportFile = (values: Values) =>
  download(definitionsPath(values), `definitions-${new Date().toISOString().slice(0, 10)}.json`);

interface Preview {
  url: string;
  fileName: string;
  vhost: string;
  /** A copy, so that the import sends what was previewed even if the file changes. */
  body: Blob;
  dryRun: ImportDryRun;
}

async function previewFile(values: Values): Promise<Preview> {
  const [url, file] = [definitionsPath(values), values.get("file") as File];
  const body = new Blob([await file.arrayBuffer()]);
  const dryRun = await send<ImportDryRun>("POST", `dry-run/${url}`, body);
  return { url, fileName: file.name, vhost: values.text("vhost"), body, dryRun };
}

function reveal(element: HTMLElement | null) {
  // Preact sets references before a new subtree is attached.
  queueMicrotask(() => element?.parentElement?.scrollIntoView({ block: "nearest" }));
}

function Import({ preview, onDone }: { preview: Preview; onDone: () => void }) {
  const dialog = (
    <FormDialog
      title="Import these definitions?"
      submit="Import"
      done="Definitions imported"
      onSubmit={() => send("POST", preview.url, preview.body).then(onDone)}
    >
      <p>
        <strong>
          <Name of={preview.fileName} />
        </strong>{" "}
        will be imported into <Name of={preview.vhost || "all virtual hosts"} />. Changed objects
        lose their current settings. If the import fails, it may be applied in part.
      </p>
    </FormDialog>
  );
  return (
    <Section
      title="Preview"
      actions={
        preview.dryRun.would_succeed && <Action label="Import" kind="primary" dialog={dialog} />
      }
    >
      <div class="section" ref={reveal}>
        <ImportPreview dryRun={preview.dryRun} />
      </div>
    </Section>
  );
}

export function Definitions() {
  const vhosts = useNames("vhosts");
  const selected = useParam("vhost");
  const [preview, setPreview] = useState<Preview>();
  const discard = () => setPreview(undefined);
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
        <div class="card padded" onChange={discard}>
          <Form submit="Preview import" onSubmit={(values) => previewFile(values).then(setPreview)}>
            <p>
              Users, permissions and policies in the file replace those of the same name, including
              their passwords. Nothing else is removed. The preview changes nothing.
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
      {preview && <Import preview={preview} onDone={discard} />}
    </Page>
  );
}
