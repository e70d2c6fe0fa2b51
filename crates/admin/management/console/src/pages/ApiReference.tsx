import { useState } from "preact/hooks";
import { download } from "../api/client";
import { useResource } from "../api/resource";
import { useParam } from "../lib/router";
import { Prose, resolve, SchemaFields, typeName, type Schema } from "../parts/SchemaView";
import { Empty, Page, Section } from "../ui/layout";
import { Filter } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { toastError } from "../ui/toast";

interface Body {
  $ref?: string;
  description?: string;
  content?: Record<string, { schema?: Schema }>;
}
interface Parameter {
  $ref?: string;
  name: string;
  in: string;
  required?: boolean;
  description?: string;
  schema?: Schema;
}
interface Operation {
  summary?: string;
  description?: string;
  parameters?: Parameter[];
  requestBody?: Body;
  responses?: Record<string, Body>;
}
interface OpenApi {
  paths: Record<string, Record<string, Operation>>;
}
interface Endpoint extends Operation {
  method: string;
  path: string;
}

/** These come first. */
const COMMON_GROUPS = ["overview", "health", "problems", "queues", "exchanges", "bindings"];

const METHOD_TONES = new Map([
  ["get", "good"],
  ["put", "warn"],
  ["post", "warn"],
  ["patch", "warn"],
  ["delete", "bad"],
]);

/** The endpoints that contain `filter`, by their first path segment. */
function groups(document: OpenApi, filter: string): [string, Endpoint[]][] {
  const found = new Map<string, Endpoint[]>();
  for (const [path, operations] of Object.entries(document.paths)) {
    const group = path.replace(/^\/api/, "").split("/")[1] ?? "";
    for (const [method, operation] of Object.entries(operations)) {
      const matches = `${method} ${path} ${operation.summary ?? ""}`
        .toLowerCase()
        .includes(filter.toLowerCase());
      if (METHOD_TONES.has(method) && matches)
        found.set(group, [...(found.get(group) ?? []), { ...operation, method, path }]);
    }
  }
  const rank = (group: string) =>
    COMMON_GROUPS.includes(group) ? COMMON_GROUPS.indexOf(group) : COMMON_GROUPS.length;
  return [...found].sort(([a], [b]) => rank(a) - rank(b));
}

export function ApiReference() {
  const resource = useResource<OpenApi>("openapi.json", { poll: false });
  const filter = useParam("q");
  return (
    <Page
      title="API reference"
      subtitle="Paths are below /api. Authenticate with HTTP Basic, and percent-encode names: the virtual host / is %2F."
      actions={
        <button onClick={() => download("openapi.json", "openapi.json").catch(toastError)}>
          Download OpenAPI
        </button>
      }
    >
      <Filter label="Filter endpoints" />
      <Loaded from={resource}>
        {(document) => {
          const found = groups(document, filter);
          if (found.length === 0) return <Empty title="No endpoint matches the filter" />;
          return found.map(([title, endpoints]) => (
            <Section key={title} title={title}>
              <div class="card">
                {endpoints.map((endpoint) => (
                  <EndpointView
                    key={endpoint.method + endpoint.path}
                    document={document}
                    endpoint={endpoint}
                  />
                ))}
              </div>
            </Section>
          ));
        }}
      </Loaded>
    </Page>
  );
}

function EndpointView({ document, endpoint }: { document: OpenApi; endpoint: Endpoint }) {
  const [open, setOpen] = useState(false);
  const {
    method,
    path,
    summary,
    description,
    parameters = [],
    requestBody,
    responses = {},
  } = endpoint;
  return (
    <details class="operation" onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        <span class={`method ${METHOD_TONES.get(method)}`}>{method.toUpperCase()}</span>
        <code>{path}</code>
        <span class="muted">
          <Prose text={summary} />
        </span>
      </summary>
      {open && (
        <div class="stack">
          {description && (
            <p>
              <Prose text={description} />
            </p>
          )}
          {parameters.length > 0 && (
            <div>
              <h3>Parameters</h3>
              <ul class="schema">
                {parameters
                  .map((item) => resolve(document, item))
                  .map((parameter) => (
                    <li>
                      <code>
                        <strong>{parameter.name}</strong>
                      </code>{" "}
                      <span class="muted">
                        {typeName(parameter.schema)} in {parameter.in}
                        {parameter.required && ", required"}
                      </span>{" "}
                      <Prose text={parameter.description} />
                    </li>
                  ))}
              </ul>
            </div>
          )}
          {requestBody && <BodyView document={document} title="Request body" body={requestBody} />}
          {Object.entries(responses).map(([status, body]) => (
            <BodyView document={document} title={`Response ${status}`} body={body} />
          ))}
        </div>
      )}
    </details>
  );
}

function BodyView({ document, title, body }: { document: OpenApi; title: string; body: Body }) {
  const { description, content = {} } = resolve(document, body);
  return (
    <div>
      <h3>{title}</h3>
      <Prose text={description} />
      {Object.entries(content).map(([mediaType, { schema = {} }]) => (
        <div>
          <span class="muted">
            {mediaType}: {typeName(schema)}
          </span>
          <SchemaFields document={document} schema={schema} />
        </div>
      ))}
    </div>
  );
}
