import { useState } from "preact/hooks";
import { ApiError, download, endSession, request, send } from "../api/client";
import type { ImportDryRun, ImportProgress, Loss } from "../api/types";
import { plural, visible } from "../lib/format";
import { path, useParam, withQuery } from "../lib/router";
import { Store } from "../lib/store";
import { ImportPreview } from "../parts/ImportPreview";
import { countLoss, LossByQueue, LossNotice, RemovalDialog } from "../parts/loss";
import { useNames } from "../parts/selects";
import { Action } from "../ui/dialog";
import { Input, Select } from "../ui/fields";
import { Form, type Values } from "../ui/Form";
import { Notice, Page, Section } from "../ui/layout";
import { Name } from "../ui/text";
import { toast } from "../ui/toast";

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
  /** The number of virtual hosts whose objects the file has. */
  vhostCount: number;
  dryRun: ImportDryRun;
  loss: Loss;
}

async function previewFile(values: Values): Promise<Preview> {
  const [url, file] = [definitionsPath(values), values.get("file") as File];
  const body = new Blob([await file.arrayBuffer()]);
  const dryRun = await send<ImportDryRun>("POST", `dry-run/${url}`, body);
  const loss = await countLoss("POST", url, body);
  const vhostCount = await countVhosts(body).catch(() => 0);
  return { url, fileName: file.name, vhost: values.text("vhost"), body, vhostCount, dryRun, loss };
}

async function countVhosts(file: Blob) {
  const objects = Object.values<{ vhost?: string }[]>(JSON.parse(await file.text())).flat();
  return new Set(objects.map((object) => object?.vhost).filter(Boolean)).size;
}

function reveal(element: HTMLElement | null) {
  // Preact sets references before a new subtree is attached.
  queueMicrotask(() => element?.parentElement?.scrollIntoView({ block: "nearest" }));
}

/** The last report of the running import. An open dialog does not get new properties. */
const progress = new Store<ImportProgress | undefined>(undefined);

/** Returns the last line of an import's response, or nothing if the connection is lost before it. */
async function followImport(response: Response) {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const chunk = await reader.read().catch(() => undefined);
    if (!chunk || chunk.done) return undefined;
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop()!;
    for (const line of lines) {
      const report: ImportProgress = JSON.parse(line);
      if (report.skipped || report.error) return report;
      progress.set(report);
    }
  }
}

async function importFile(url: string, body: Blob) {
  const headers = { "Content-Type": "application/json" };
  const response = await request(withQuery(url, { progress: true }), {
    method: "POST",
    headers,
    body,
  });
  const last = await followImport(response).finally(() => progress.set(undefined));
  if (!last?.skipped) {
    const reason = last?.error?.detail ?? last?.error?.reason ?? "the connection was lost";
    throw new Error(`The import is incomplete: ${reason}.`);
  }
  const behind = last.nodes_behind?.join(", ");
  if (behind) toast(`The change has not been applied on ${behind} yet.`, "warn");
  const { skipped } = last;
  const summary =
    skipped.length > 0
      ? `The definitions were imported, except for ${plural(skipped.length, "object")}.`
      : "The definitions were imported.";
  await request("whoami").catch((error) => {
    if (error instanceof ApiError && error.status === 401)
      endSession(`${summary} They have changed your account, so log in again.`);
  });
  if (skipped.length === 0) return void toast("Definitions imported");
  return (
    <>
      <Notice tone="warn">{summary}</Notice>
      <ul>
        {skipped.map(({ object, vhost, reason }) => (
          <li>{visible(`${object}${vhost && ` in '${vhost}'`}: ${reason}`)}</li>
        ))}
      </ul>
    </>
  );
}

function Progress() {
  const report = progress.use();
  return <p role="status">{report && `Processed ${report.done} of ${report.total} objects.`}</p>;
}

function Import({ preview, onDone }: { preview: Preview; onDone: () => void }) {
  const dialog = (
    <RemovalDialog
      title="Import these definitions?"
      submit="Import"
      method="POST"
      url={preview.url}
      body={preview.body}
      scope="limits"
      onSubmit={async (url) => {
        const outcome = await importFile(url, preview.body);
        onDone();
        return outcome;
      }}
    >
      <p>
        <strong>
          <Name of={preview.fileName} />
        </strong>{" "}
        will be imported into <Name of={preview.vhost || "all virtual hosts"} />. Changed objects
        lose their current settings. If the import fails, it may be applied in part; repeat it to
        continue.
      </p>
      <Progress />
    </RemovalDialog>
  );
  return (
    <Section
      title="Preview"
      actions={
        preview.dryRun.would_succeed && <Action label="Import" kind="primary" dialog={dialog} />
      }
    >
      <div class="section" ref={reveal}>
        {preview.vhost && preview.vhostCount > 1 && (
          <Notice tone="warn">
            The file has the objects of {preview.vhostCount} virtual hosts, which would all be
            merged into this one. Its users and permissions would be left out.
          </Notice>
        )}
        {preview.loss.queue_count > 0 && <LossNotice loss={preview.loss} byLimit />}
        <LossByQueue loss={preview.loss} />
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
              their passwords. No other object is removed, but a policy can drop messages. The
              preview changes nothing.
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
