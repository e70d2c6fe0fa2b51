import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Empty } from "./layout";

export interface Column<T> {
  title: string;
  cell: (row: T) => ComponentChildren;
  /** The field by which the broker sorts this column. */
  sort?: string;
  /** The fields in which the broker searches for the filter. By default `sort`, unless a number. */
  search?: string[];
  /** `actions` hides the title, and `prose` lets the text wrap. */
  kind?: "number" | "actions" | "prose";
}

/** `false` omits a column. */
export type Columns<T> = (Column<T> | false)[];

export function numeric<T>(title: string, cell: Column<T>["cell"], sort?: string): Column<T> {
  return { title, cell, sort, kind: "number" };
}

export function rowActions<T>(cell: Column<T>["cell"]): Column<T> {
  return { title: "Actions", cell, kind: "actions" };
}

/** A button that expands the row `id`. One row is `open` at a time. */
export function Disclosure({
  id,
  open,
  setOpen,
  children,
}: {
  id: string;
  open?: string;
  setOpen: (id?: string) => void;
  children: ComponentChildren;
}) {
  return (
    <button
      class="quiet disclosure"
      aria-expanded={id === open}
      onClick={() => setOpen(id === open ? undefined : id)}
    >
      {children}
    </button>
  );
}

interface Props<T> {
  /** What the rows are, in the plural and in lower case. */
  label: string;
  rows: T[];
  columns: Columns<T>;
  /** Explains an empty table. */
  hint?: string;
  /** Content to show below a row, if it is expanded. */
  detail?: (row: T) => ComponentChildren;
  order?: { field: string; reverse: boolean; change: (column: Column<T>) => void };
  /** Whether the caller offers a filter. Otherwise a long table gets one. */
  isFiltered?: boolean;
}

const MAX_UNFILTERED_ROWS = 10;

export function DataTable<T>(props: Props<T>) {
  const [filter, setFilter] = useState("");
  const container = useRef<HTMLDivElement>(null);
  // Cells are arbitrary elements, so only the document has their text.
  useLayoutEffect(() => {
    for (const row of container.current?.querySelectorAll<HTMLElement>("tbody > tr") ?? [])
      row.hidden = row.matches(".detail")
        ? (row.previousElementSibling as HTMLElement).hidden
        : !row.textContent!.toLowerCase().includes(filter.toLowerCase());
  });
  if (props.isFiltered || (props.rows.length <= MAX_UNFILTERED_ROWS && !filter))
    return <Table {...props} />;
  return (
    <div class="listing" ref={container}>
      <div class="filter">
        <input
          type="search"
          aria-label={`Filter ${props.label}`}
          placeholder="Filter these rows"
          value={filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
      </div>
      <Table {...props} />
    </div>
  );
}

function Table<T>({ label, rows, columns, hint, detail, order }: Props<T>) {
  if (rows.length === 0) return <Empty title={`No ${label}`}>{hint}</Empty>;
  const shown = columns.filter((column): column is Column<T> => column !== false);
  const heading = (column: Column<T>) => {
    if (column.kind === "actions") return <span class="visually-hidden">{column.title}</span>;
    if (!order || !column.sort) return column.title;
    return <button onClick={() => order.change(column)}>{column.title}</button>;
  };
  const direction = order?.reverse ? "descending" : "ascending";
  return (
    <div class="card table" role="group" aria-label={label} tabIndex={0}>
      <table>
        <thead>
          <tr>
            {shown.map((column) => (
              <th
                scope="col"
                class={column.kind}
                aria-sort={order && order.field === column.sort ? direction : undefined}
              >
                {heading(column)}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => {
            const expanded = detail?.(row);
            return (
              <>
                <tr>
                  {shown.map((column) => (
                    <td class={column.kind} data-title={column.title}>
                      {column.cell(row)}
                    </td>
                  ))}
                </tr>
                {expanded && (
                  <tr class="detail">
                    <td colSpan={shown.length}>{expanded}</td>
                  </tr>
                )}
              </>
            );
          })}
        </tbody>
      </table>
    </div>
  );
}
