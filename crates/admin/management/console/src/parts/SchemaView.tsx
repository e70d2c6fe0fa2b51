import { valueText } from "../lib/format";

export interface Schema {
  $ref?: string;
  type?: string | string[];
  description?: string;
  enum?: unknown[];
  items?: Schema;
  properties?: Record<string, Schema>;
  additionalProperties?: Schema | boolean;
  required?: string[];
  allOf?: Schema[];
  oneOf?: Schema[];
  anyOf?: Schema[];
}

/** Follows a local `$ref` of an OpenAPI document. */
export function resolve<T extends { $ref?: string }>(document: object, item: T): T {
  if (!item.$ref) return item;
  const target = item.$ref
    .split("/")
    .slice(1)
    .reduce<unknown>(
      (parent, key) => (parent as Record<string, unknown> | undefined)?.[key],
      document,
    );
  return { ...(target as T), ...item };
}

export function typeName(schema: Schema = {}): string {
  if (schema.$ref) return schema.$ref.split("/").pop()!;
  if (schema.enum) return schema.enum.map(valueText).join(" | ");
  if (schema.items) return `array of ${typeName(schema.items)}`;
  if (typeof schema.additionalProperties === "object" && !schema.properties)
    return `map of ${typeName(schema.additionalProperties)}`;
  return (
    schema.allOf?.map(typeName).join(" & ") ??
    (schema.oneOf ?? schema.anyOf)?.map(typeName).join(" | ") ??
    [schema.type ?? "any"].flat().join(" | ")
  );
}

/** Text in which backticks mark code. */
export function Prose({ text = "" }: { text?: string }) {
  return <>{text.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part))}</>;
}

interface Props {
  document: object;
  schema: Schema;
  /** The references that are already open, which ends recursion. */
  open?: string[];
}

/** The fields of a schema, with those of nested schemas. */
export function SchemaFields({ document, schema, open = [] }: Props) {
  if (schema.$ref && open.includes(schema.$ref)) return null;
  const {
    properties = {},
    required,
    items,
    additionalProperties,
    allOf,
    oneOf,
    anyOf,
    enum: values,
  } = resolve(document, schema);
  const nested = (child: Schema) => (
    <SchemaFields
      document={document}
      schema={child}
      open={schema.$ref ? [...open, schema.$ref] : open}
    />
  );
  const fields = Object.entries(properties);
  return (
    <>
      {schema.$ref && values && <div class="muted">One of {values.map(valueText).join(", ")}</div>}
      {fields.length > 0 && (
        <ul class="schema">
          {fields.map(([name, field]) => (
            <li>
              <code>
                <strong>{name}</strong>
              </code>{" "}
              <span class="muted">
                {typeName(field)}
                {required?.includes(name) && ", required"}
              </span>{" "}
              <Prose text={field.description} />
              {nested(field)}
            </li>
          ))}
        </ul>
      )}
      {[items, additionalProperties, allOf, oneOf, anyOf]
        .flat()
        .map((child) => typeof child === "object" && nested(child))}
    </>
  );
}
