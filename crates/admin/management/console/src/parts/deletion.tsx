import { send } from "../api/client";
import type { DeletedMessages, MessageDeletion, Queue } from "../api/types";
import { plural } from "../lib/format";
import { Confirm } from "../ui/dialog";
import { toast } from "../ui/toast";
import { queuePath } from "./links";

export async function deleteMessages(queue: Queue, request: MessageDeletion) {
  const url = `${queuePath(queue)}/messages/delete`;
  const { deleted, not_deleted } = await send<DeletedMessages>("POST", url, request);
  toast(`${plural(deleted, "message")} deleted`);
  if (not_deleted)
    toast(`${plural(not_deleted.length, "message")} not deleted: unacknowledged or gone`, "warn");
}

export function DeleteSelected(props: { queue: Queue; ids: string[]; onDone: () => void }) {
  const { queue, ids, onDone } = props;
  return (
    <Confirm
      label="Delete selected"
      title="Delete the selected messages?"
      onSubmit={() => deleteMessages(queue, { ids }).then(onDone)}
    >
      <p>
        <strong>{plural(ids.length, "message")}</strong> will be permanently deleted, and not
        dead-lettered. Any that a consumer has received by then remain.
      </p>
    </Confirm>
  );
}
