import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Table } from "../api/shapes";
import { valueText } from "../lib/format";
import { parseExact } from "../lib/json";
import { Options } from "./fields";
import type { Values } from "./Form";
import { IconButton } from "./Icon";

const TYPES = ["string", "number", "boolean", "JSON"] as const;
type ValueType = (typeof TYPES)[number];

/** A well-known key with its type, a description of its value and, if they are few, the values. */
export type Suggestion = [key: string, type: ValueType, hint: string, values?: string[]];

interface Entry {
  id: number;
  key: string;
  type: ValueType;
  value: string;
}

let nextId = 0;

function toEntry([key, value]: [string, unknown]): Entry {
  const type = TYPES.find((type) => type === typeof value) ?? "JSON";
  return { id: nextId++, key, type, value: valueText(value) };
}

interface Props {
  label: string;
  name: string;
  initial?: Table;
  suggestions?: Suggestion[];
}

/** Edits a field table, such as arguments or headers. `readTable` returns the result. */
export function TableEditor({ label, name, initial = {}, suggestions = [] }: Props) {
  const id = useId();
  const [entries, setEntries] = useState(() => Object.entries(initial).map(toEntry));
  const fieldset = useRef<HTMLFieldSetElement>(null);
  const rowCount = useRef(entries.length);
  // Adding or removing a row can remove the focused button, so the focus moves on.
  useLayoutEffect(() => {
    if (entries.length === rowCount.current) return;
    const input = `.entry:nth-last-child(2) input${entries.at(-1)?.key ? "[list]" : ""}`;
    const target = entries.length > rowCount.current ? input : ".chips button";
    fieldset.current?.querySelector<HTMLElement>(target)?.focus();
    rowCount.current = entries.length;
  }, [entries]);
  const suggestionFor = (key: string) => suggestions.find(([known]) => known === key);
  const add = (key: string) =>
    setEntries([...entries, { ...toEntry([key, ""]), type: suggestionFor(key)?.[1] ?? "string" }]);
  const unused = suggestions.filter(([key]) => entries.every((entry) => entry.key !== key));

  const row = (entry: Entry, index: number) => {
    const update = (change: Partial<Entry>) =>
      setEntries(entries.map((other) => (other === entry ? { ...entry, ...change } : other)));
    const rename = (key: string) => update({ key, type: suggestionFor(key)?.[1] ?? entry.type });
    const [, , hint, values = entry.type === "boolean" ? ["true", "false"] : []] =
      suggestionFor(entry.key) ?? [];
    const position = `${label} ${index + 1}`;
    return (
      <div class="entry" key={entry.id}>
        <input
          aria-label={`${position} key`}
          placeholder="Key"
          required
          value={entry.key}
          onInput={(event) => rename(event.currentTarget.value)}
        />
        <input
          aria-label={`${position} value`}
          placeholder={hint ?? "Value"}
          list={`${id}-${entry.id}`}
          value={entry.value}
          onInput={(event) => update({ value: event.currentTarget.value })}
        />
        <datalist id={`${id}-${entry.id}`}>
          <Options of={values} />
        </datalist>
        <select
          aria-label={`${position} type`}
          value={entry.type}
          onChange={(event) => update({ type: event.currentTarget.value as ValueType })}
        >
          <Options of={[...TYPES]} />
        </select>
        <IconButton
          icon="close"
          label={`Remove ${position}`}
          onClick={() => setEntries(entries.filter((other) => other !== entry))}
        />
      </div>
    );
  };

  return (
    <fieldset class="field" ref={fieldset}>
      <legend>{label}</legend>
      <input type="hidden" name={name} value={JSON.stringify(entries)} />
      {entries.map(row)}
      <div class="chips">
        <button type="button" onClick={() => add("")}>
          + Add
        </button>
        {unused.map(([key, , hint]) => (
          <button key={key} type="button" class="quiet" title={hint} onClick={() => add(key)}>
            {key}
          </button>
        ))}
      </div>
    </fieldset>
  );
}

/** Returns the table of the editor called `name`. Throws if a key is repeated or a value has another type. */
export function readTable(values: Values, name: string): Table {
  const entries: Entry[] = JSON.parse(values.text(name));
  const keys = entries.map(({ key }) => key);
  const repeated = keys.find((key, index) => keys.indexOf(key) < index);
  if (repeated)
    throw new Error(`"${repeated}" is given twice. For several values, use a JSON list.`);
  return Object.fromEntries(entries.map((entry) => [entry.key, parseValue(entry)]));
}

function parseValue({ key, type, value }: Entry): unknown {
  if (type === "string") return value;
  try {
    if (type === "JSON" || typeof JSON.parse(value) === type) return parseExact(value);
  } catch {
    // Reported below, like a value of another type.
  }
  throw new Error(`The value of "${key}" is not a valid ${type} value.`);
}
