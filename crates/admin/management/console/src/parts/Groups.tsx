import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { MessageGroup, Queue } from "../api/types";
import { age, count, dateTime, duration } from "../lib/format";
import { path, setParams, useParam, withQuery } from "../lib/router";
import { DataTable, numeric, rowActions } from "../ui/DataTable";
import { Input, Row, Select } from "../ui/fields";
import { Values } from "../ui/Form";
import { AsOf, Loaded } from "../ui/Loaded";
import { Badges, Name } from "../ui/text";
import { deleteMessages, deletionPath } from "./deletion";
import { queuePath } from "./links";
import { ConfirmRemoval } from "./loss";
import { ParkedActions, ParkedNotice } from "./parked";
import { HOLDERS } from "./Unacknowledged";
import { PausedGroups, PauseGroup, RetryNow } from "./waiting";

/** Lists message groups. It is not polled, because the broker reads a message for each key. */
export function Groups({ queue }: { queue: Queue }) {
  const [key, show] = [useParam("key"), useParam("show")];
  const url = queuePath(queue);
  const groups = useResource<MessageGroup[]>(
    withQuery(`${url}/groups`, key ? { key } : show ? { [show]: "true" } : {}),
    { poll: false },
  );
  return (
    <>
      <ParkedNotice queue={queue} />
      <PausedGroups queue={queue} />
      <form
        key={`${show}:${key}`}
        class="search"
        role="search"
        onSubmit={(event) => {
          event.preventDefault();
          setParams({ key: new Values(event.currentTarget).text("key"), show: "" });
        }}
      >
        <Row>
          <Select
            label="Show"
            name="show"
            initial={show}
            choices={[
              ["", "The 100 largest groups"],
              ["blocked", "The 100 longest blocked groups"],
              ["parked", "The 100 longest parked groups"],
            ]}
            onChange={(show) => setParams({ show, key: "" })}
          />
          <Input label="Exact key" name="key" type="search" defaultValue={key} />
        </Row>
        <div class="actions">
          <button>Search</button>
        </div>
      </form>
      <Loaded from={groups}>
        {(rows) => (
          <DataTable<MessageGroup>
            label={key ? "matching groups" : show ? `${show} groups` : "groups"}
            isFiltered
            rows={rows}
            hint="A group exists while it has messages. It is blocked while its ready messages wait for an earlier one."
            columns={[
              { title: "Key", cell: (group) => <Key group={group} /> },
              numeric("Ready", (group) => count(group.messages_ready)),
              numeric("Unacked", (group) => count(group.messages_unacknowledged)),
              numeric("Delayed", (group) => count(group.messages_delayed)),
              {
                title: "Oldest message",
                cell: ({ oldest_id: id }) => (
                  <Name of={id} to={`${url}?tab=messages&cursor=${id}&message=${id}`} />
                ),
              },
              numeric("Age", (group) => duration(group.oldest_age_ms)),
              {
                title: "Held by",
                cell: ({ holder }) => (
                  <Name
                    of={holder && (holder.consumer_tag ?? HOLDERS.get(holder.kind))}
                    to={
                      holder?.connection_name
                        ? path`connections/${holder.connection_name}`
                        : undefined
                    }
                  />
                ),
              },
              {
                title: "Next attempt",
                cell: (group) =>
                  group.parked_id ? <Badges of={["parked"]} /> : dateTime(group.due_at),
              },
              numeric("Blocked for", (group) => age(group.blocked_since)),
              rowActions((group) => (
                <>
                  {group.parked_id && (
                    <ParkedActions queue={queue} id={group.parked_id}>
                      <Key group={group} />
                    </ParkedActions>
                  )}
                  <KeyActions queue={queue} group={group} />
                  <Purge queue={queue} group={group} />
                </>
              )),
            ]}
          />
        )}
      </Loaded>
      {groups.data && <AsOf from={groups} />}
    </>
  );
}

function Key({ group }: { group: MessageGroup }) {
  return (
    <>
      <Name of={group.key ?? group.id} />{" "}
      <Badges
        of={[
          group.key === null && "hash of the key",
          group.key_encoding === "base64" && "base64",
          group.key_truncated && "truncated",
          group.paused && "paused",
        ]}
      />
    </>
  );
}

/** The actions that need the whole key as text. */
function KeyActions({ queue, group }: { queue: Queue; group: MessageGroup }) {
  if (group.key == null || group.key_truncated || group.key_encoding === "base64") return null;
  return (
    <>
      {!!group.due_at && <RetryNow queue={queue} group={group.key} />}
      {can("policymaker") && <PauseGroup queue={queue} group={group.key} isPaused={group.paused} />}
    </>
  );
}

function Purge({ queue, group }: { queue: Queue; group: MessageGroup }) {
  const body = { group_id: group.id };
  return (
    <ConfirmRemoval
      inRow
      label="Purge"
      title="Purge this group?"
      method="POST"
      url={deletionPath(queue)}
      body={body}
      onSubmit={(url) => deleteMessages(url, body)}
    >
      <p>
        The group <Key group={group} /> will lose the messages that are ready or wait for a retry.
        They are not dead-lettered. Unacknowledged messages and later arrivals remain.
      </p>
    </ConfirmRemoval>
  );
}
