import { send } from "../api/client";
import type { DeletedMessages, MessageDeletion, Queue } from "../api/types";
import { plural } from "../lib/format";
import { withQuery } from "../lib/router";
import { Confirm } from "../ui/dialog";
import { toast } from "../ui/toast";
import { queuePath } from "./links";

/** Message IDs, with the token of the listing in which they are valid. */
export interface Selection {
  ids: string[];
  token?: string;
}

export const deletionPath = (queue: Queue) => `${queuePath(queue)}/messages/delete`;

export async function deleteMessages(url: string, request: MessageDeletion) {
  const { deleted, not_deleted } = await send<DeletedMessages>("POST", url, request);
  toast(`${plural(deleted, "message")} deleted`);
  if (not_deleted)
    toast(`${plural(not_deleted.length, "message")} not deleted: unacknowledged or gone`, "warn");
}

export function DeleteSelected(props: Selection & { queue: Queue; onDone: () => void }) {
  const { queue, ids, token, onDone } = props;
  const url = withQuery(deletionPath(queue), { shown: token });
  return (
    <Confirm
      label="Delete selected"
      title="Delete the selected messages?"
      onSubmit={() => deleteMessages(url, { ids }).then(onDone)}
    >
      <p>
        <strong>{plural(ids.length, "message")}</strong> will be permanently deleted, and not
        dead-lettered. Any that a consumer has received by then remain.
      </p>
    </Confirm>
  );
}
