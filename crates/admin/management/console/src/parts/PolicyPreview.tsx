import { useEffect, useRef, useState } from "preact/hooks";
import type { Loss, PolicyDryRun, PolicyEffect } from "../api/types";
import { count, plural, visible } from "../lib/format";
import { DataTable, numeric } from "../ui/DataTable";
import { Check } from "../ui/fields";
import { Values } from "../ui/Form";
import { Notice } from "../ui/layout";
import { Badges, Name, Status } from "../ui/text";
import { LossFields, LossNotice } from "./loss";

type Preview = PolicyDryRun & { loss: Loss };

const TYPING_DELAY_MS = 400;

const isSubmit = (event?: Event) => (event?.target as HTMLButtonElement)?.type === "submit";

/** Shows the dry run of the enclosing form whenever that is complete and changes. */
export function PolicyPreview({ dryRun }: { dryRun: (values: Values) => Promise<Preview> }) {
  const element = useRef<HTMLDivElement>(null);
  const [result, setResult] = useState<Preview | Error>();
  useEffect(() => {
    const form = element.current!.closest("form")!;
    let timer: number | undefined;
    const load = async (started: number | undefined) => {
      const isComplete = form.matches(":valid");
      const run = async () => dryRun(new Values(form));
      const loaded = isComplete ? await run().catch((error: Error) => error) : undefined;
      if (timer === started) setResult(loaded);
    };
    const schedule = (event?: Event) => {
      if (event && element.current?.contains(event.target as Node)) return;
      // The loss that was accepted is no longer the one that would occur.
      const accept = form.elements.namedItem("accept");
      if (accept instanceof HTMLInputElement && !isSubmit(event)) accept.checked = false;
      clearTimeout(timer);
      timer = setTimeout(() => load(timer), TYPING_DELAY_MS);
    };
    // Buttons add and remove keys.
    for (const type of ["input", "click"]) form.addEventListener(type, schedule);
    schedule();
    return () => clearTimeout(timer);
  }, []);
  return (
    <div class="section" ref={element} role="region" aria-label="Preview" aria-live="polite">
      {result instanceof Error ? (
        <small>No preview: {visible(result.message)}</small>
      ) : (
        result && <Effects {...result} />
      )}
    </div>
  );
}

function Effects({ applies, queues_losing_messages, count: total, objects, loss }: Preview) {
  return (
    <>
      <Notice tone={applies === 0 ? "warn" : "idle"}>
        {applies === 0
          ? "It would apply to no existing queue or exchange."
          : `It would apply to ${plural(applies, "object")}.`}
      </Notice>
      {loss.queue_count > 0 && (
        <>
          <LossNotice loss={loss} byLimit />
          <Check label="Accept the loss of messages" name="accept" />
          <LossFields loss={loss} offersMore />
        </>
      )}
      {total > 0 && (
        <DataTable<PolicyEffect>
          label="affected objects"
          rows={objects}
          columns={[
            {
              title: "Name",
              cell: (row) => (
                <>
                  <Name of={row.name} /> <Badges of={[row.is_exchange && "exchange"]} />
                </>
              ),
            },
            { title: "Effect", kind: "prose", cell: (row) => <Effect {...row} /> },
            objects.some((row) => row.changes.length + row.warnings.length > 0) && {
              title: "Changes",
              kind: "prose",
              cell: (row) => <Changes {...row} />,
            },
            queues_losing_messages > 0 &&
              numeric("Dropped", (row) => (row.may_lose_more ? "Unknown" : count(row.dropped))),
          ]}
        />
      )}
      {total > objects.length && <small>And {count(total - objects.length)} more.</small>}
    </>
  );
}

function Changes({ changes, warnings }: PolicyEffect) {
  return (
    <>
      {changes.map((change) => (
        <div key={change}>{visible(change)}</div>
      ))}
      {warnings.map((warning) => (
        <div key={warning}>
          <strong>{warning}</strong>
        </div>
      ))}
    </>
  );
}

function Effect({ result, other_policy }: PolicyEffect) {
  const other = other_policy && <Name of={other_policy} />;
  if (result === "applies")
    return <Status tone="good">Applies{other && <> instead of {other}</>}</Status>;
  if (result === "overridden") return <Status tone="warn">Overridden by {other}</Status>;
  if (result === "removed") return <Status tone="warn">No longer applies</Status>;
  return <Status tone="warn">Its type does not support this policy</Status>;
}
