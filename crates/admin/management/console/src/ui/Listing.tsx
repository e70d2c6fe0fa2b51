import { useEffect, useRef, useState } from "preact/hooks";
import { useResource } from "../api/resource";
import type { Paged } from "../api/shapes";
import { count } from "../lib/format";
import { setParams, useParam, withQuery } from "../lib/router";
import { DataTable, type Column, type Columns } from "./DataTable";
import { Options } from "./fields";
import { Loaded } from "./Loaded";

const PAGE_SIZES = ["25", "50", "100", "500"];
const DEFAULT_PAGE_SIZE = "50";
const TYPING_DELAY_MS = 200;
const MAX_FILTERED_ROWS = 500;

interface Props<T> {
  url: string;
  label: string;
  columns: Columns<T>;
  hint?: string;
  /** The fields to request; all by default. */
  fields?: string[];
  /** Whether the rows have a `name`, by which they are initially sorted. */
  named?: boolean;
}

/** A table that the broker filters, sorts and pages. Its state is in the URL. */
export function Listing<T>({ url, fields, named = true, hint, ...table }: Props<T>) {
  const filter = useParam("q");
  const regex = useParam("regex") !== "";
  const field = useParam("sort") || (named ? "name" : "");
  const reverse = useParam("reverse") !== "";
  const size = useParam("size") || DEFAULT_PAGE_SIZE;
  const page = useParam("page") || 1;
  const listing = useResource<Paged<T>>(
    withQuery(url, {
      page,
      page_size: size,
      name: filter,
      filter_fields: filter && searchedFields(table.columns).join(),
      use_regex: regex,
      sort: field,
      sort_reverse: reverse,
      columns: fields?.join(),
    }),
  );
  useEffect(() => {
    if (listing.error?.code === "page_out_of_range") setParams({ page: "" });
  }, [listing.error]);

  const change = ({ sort, kind }: Column<T>) =>
    setParams({ sort, reverse: sort === field ? !reverse : kind === "number", page: "" });

  return (
    <div class="listing">
      <div class="toolbar">
        <Filter label={`Filter ${table.label}`} />
        <label class="check">
          <input
            type="checkbox"
            checked={regex}
            onChange={() => setParams({ regex: !regex, page: "" })}
          />
          Regular expression
        </label>
      </div>
      <Loaded from={listing}>
        {(data) => (
          <>
            <DataTable
              {...table}
              isFiltered
              rows={data.items}
              order={{ field, reverse, change }}
              hint={filter ? "Nothing matches the filter." : hint}
            />
            {data.filtered_count > 0 && <Pager {...data} size={size} />}
          </>
        )}
      </Loaded>
    </div>
  );
}

const searchedFields = <T,>(columns: Columns<T>) =>
  columns.flatMap((column) =>
    column ? (column.search ?? (column.sort && column.kind !== "number" ? column.sort : [])) : [],
  );

/** A table that the browser filters, for rows that the broker cannot filter or page. */
export function FilteredTable<T extends { name: string }>({
  rows,
  hint,
  note,
  ...table
}: Pick<Props<T>, "label" | "columns" | "hint"> & { rows: T[]; note?: string }) {
  const filter = useParam("q").toLowerCase();
  const matches = rows.filter((row) =>
    Object.values(row).some(
      (value) => typeof value === "string" && value.toLowerCase().includes(filter),
    ),
  );
  const shown = matches.slice(0, MAX_FILTERED_ROWS);
  return (
    <div class="listing">
      <div class="toolbar">
        <Filter label={`Filter ${table.label}`} />
      </div>
      <DataTable
        {...table}
        isFiltered
        rows={shown}
        hint={filter ? "Nothing matches the filter." : hint}
      />
      {shown.length > 0 && (
        <div class="pager">
          {count(shown.length)} of {count(matches.length)}.{" "}
          {shown.length < matches.length && "Use the filter to find the others. "}
          {note}
        </div>
      )}
    </div>
  );
}

/** Edits the `q` parameter. The `/` key focuses it. */
export function Filter({ label }: { label: string }) {
  const applied = useParam("q");
  const [draft, setDraft] = useState<string>();
  const timer = useRef<number | undefined>(undefined);
  useEffect(() => () => clearTimeout(timer.current), []);
  const edit = (q: string) => {
    setDraft(q);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      setParams({ q, page: "" });
      setDraft(undefined);
    }, TYPING_DELAY_MS);
  };
  return (
    <div class="filter">
      <input
        type="search"
        aria-label={label}
        aria-keyshortcuts="/"
        placeholder={label}
        value={draft ?? applied}
        onInput={(event) => edit(event.currentTarget.value)}
      />
      <kbd aria-hidden="true">/</kbd>
    </div>
  );
}

function Pager({
  page,
  page_count,
  filtered_count,
  items,
  size,
}: Paged<unknown> & { size: string }) {
  const skipped = (page - 1) * Number(size);
  return (
    <div class="pager">
      <span>
        {count(skipped + 1)}–{count(skipped + items.length)} of {count(filtered_count)}
      </span>
      {(page_count > 1 || filtered_count > Number(PAGE_SIZES[0])) && (
        <div class="actions">
          <select
            aria-label="Rows per page"
            value={size}
            onChange={(event) => setParams({ size: event.currentTarget.value, page: "" })}
          >
            <Options of={PAGE_SIZES.map((rows) => [rows, `${rows} rows`])} />
          </select>
          <button disabled={page <= 1} onClick={() => setParams({ page: page - 1 })}>
            Previous
          </button>
          <button disabled={page >= page_count} onClick={() => setParams({ page: page + 1 })}>
            Next
          </button>
        </div>
      )}
    </div>
  );
}
