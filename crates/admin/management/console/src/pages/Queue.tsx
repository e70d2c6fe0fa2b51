import { send } from "../api/client";
import { can } from "../api/session";
import type { Scoped } from "../api/shapes";
import type { Binding, Queue } from "../api/types";
import { age, amount, bytes, count, percent } from "../lib/format";
import { navigate, withQuery } from "../lib/router";
import { QueueBalance } from "../parts/balances";
import { AddBinding, BINDING_COLUMNS } from "../parts/bindings";
import { Activity, DepthChart, RateChart, useHistory } from "../parts/charts";
import { Copies, isReplicated } from "../parts/Copies";
import { DelayedCounts } from "../parts/delayed";
import { DiscardStatus, SourceDiscards } from "../parts/discards";
import { GetMessages } from "../parts/GetMessages";
import { Groups } from "../parts/Groups";
import {
  ExchangeLink,
  isRetainedStore,
  isSetAsideStore,
  NodeLink,
  queuePath,
  VhostLink,
} from "../parts/links";
import { Live } from "../parts/Live";
import { ConfirmRemoval } from "../parts/loss";
import { Members } from "../parts/Members";
import { Messages } from "../parts/Messages";
import { StartedMoves } from "../parts/moves";
import { ObjectProblems } from "../parts/Problems";
import { Publish } from "../parts/Publish";
import { QueueSettings } from "../parts/QueueSettings";
import { QueueState, QueueStateNotice } from "../parts/QueueState";
import { DeliverySettings, WaitNotice } from "../parts/scheduling";
import { Retention, StreamCounts, TrackedOffsets } from "../parts/streams";
import { Unacknowledged } from "../parts/Unacknowledged";
import { RetryNow } from "../parts/waiting";
import { Action, FormDialog } from "../ui/dialog";
import { Check } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Facts, Notice, Page, Section, Stats, Tabs, type Tab } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Name, Pairs } from "../ui/text";
import { ConsumerTable } from "./Consumers";
import { QueueBadges } from "./Queues";

export function QueuePage({ vhost, name }: Scoped) {
  const url = queuePath({ vhost, name });
  const resource = useHistory<Queue>(url, "lengths", "msg_rates");
  const queue = resource.data;
  const isStore = isRetainedStore({ name }) || isSetAsideStore({ name });
  return (
    <Page
      title={name}
      parent={["Queues", "queues"]}
      subtitle={
        queue && (
          <>
            <QueueState queue={queue} />
            <QueueBadges queue={queue} />
            <DiscardStatus vhost={vhost} source_type="queue" source={name} />
          </>
        )
      }
      actions={
        queue &&
        !queue.delayed_exchange && (
          <>
            {queue.type !== "stream" && !queue.exclusive && !isStore && <Pause queue={queue} />}
            {!!queue.messages_delayed && <RetryNow queue={queue} />}
            {queue.type !== "stream" && <Purge queue={queue} />}
            {!isSetAsideStore(queue) && <Delete queue={queue} />}
            {!isStore && <Publish exchange={{ vhost, name: "" }} routingKey={name} />}
          </>
        )
      }
    >
      {queue && <QueueStateNotice queue={queue} />}
      <ObjectProblems type="queue" vhost={vhost} name={name} />
      <StartedMoves source={{ vhost, name }} />
      <Loaded from={resource}>
        {(queue) => (
          <Tabs
            tabs={[
              { id: "overview", label: "Overview", content: <Summary queue={queue} /> },
              ...(queue.delayed_exchange ? [] : clientTabs(queue)),
              isReplicated(queue) && {
                id: "members",
                label: "Members",
                content: <Members queue={queue} />,
              },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}

/** The views of a queue that clients can use directly, which a delay queue is not. */
function clientTabs(queue: Queue): (Tab | false)[] {
  const isStream = queue.type === "stream";
  const messages = { id: "messages", label: "Messages", content: <Messages queue={queue} /> };
  if (isSetAsideStore(queue)) return [messages];
  if (isRetainedStore(queue)) return [can("administrator") && messages];
  return [
    !queue.exclusive && messages,
    !queue.exclusive && {
      id: "live",
      label: "Live",
      content: <Live vhost={queue.vhost} source={{ queue: queue.name }} />,
    },
    !!queue.message_groups && { id: "groups", label: "Groups", content: <Groups queue={queue} /> },
    isStream && {
      id: "offsets",
      label: "Tracked offsets",
      content: <TrackedOffsets stream={queue} />,
    },
    !isStream && {
      id: "unacknowledged",
      label: "Unacknowledged",
      content: <Unacknowledged queue={queue} />,
    },
    !isStream && { id: "get", label: "Get messages", content: <GetMessages queue={queue} /> },
    !isStream &&
      !queue.exclusive && {
        id: "settings",
        label: "Settings",
        content: <QueueSettings queue={queue} />,
      },
    {
      id: "consumers",
      label: "Consumers",
      content: <ConsumerTable consumers={queue.consumer_details} />,
    },
    {
      id: "bindings",
      label: "Bindings",
      content: (
        <Section
          title="Bindings"
          actions={
            <AddBinding vhost={queue.vhost} destination={queue.name} destination_type="queue" />
          }
        >
          <Listing<Binding>
            url={`${queuePath(queue)}/bindings`}
            label="bindings"
            named={false}
            columns={BINDING_COLUMNS}
          />
        </Section>
      ),
    },
  ];
}

function Summary({ queue }: { queue: Queue }) {
  const isStream = queue.type === "stream";
  return (
    <>
      {!isSetAsideStore(queue) && <WaitNotice queue={queue} />}
      {queue.delayed_exchange ? (
        <>
          <Notice tone="idle">
            This queue stores the messages of the delayed exchange{" "}
            <ExchangeLink vhost={queue.vhost} name={queue.delayed_exchange} /> and is deleted with
            it. Open the exchange to publish, list, cancel or purge messages.
          </Notice>
          <DelayedCounts pending={queue.messages_delayed} due={queue.messages_dlx} />
        </>
      ) : isRetainedStore(queue) ? (
        <>
          <Notice tone="idle">
            This queue stores the retained MQTT message of each topic. Purging or deleting it clears
            them all.
          </Notice>
          <Stats
            of={{ Topics: count(queue.messages), "Message bodies": bytes(queue.message_bytes) }}
          />
        </>
      ) : isSetAsideStore(queue) ? (
        <>
          <Notice tone="idle">
            These messages could not be delivered, and the broker has kept them. Under Messages, see
            why, remove the cause and replay them. You see only those whose source you may read.
          </Notice>
          <Stats
            of={{ Messages: count(queue.messages), "Message bodies": bytes(queue.message_bytes) }}
          />
        </>
      ) : isStream ? (
        <StreamCounts stream={queue} />
      ) : (
        <Stats
          of={{
            Ready: count(queue.messages_ready),
            Unacknowledged: count(queue.messages_unacknowledged),
            "Awaiting retry": !!queue.messages_delayed && count(queue.messages_delayed),
            Consumers: count(queue.consumers),
            "Oldest ready": age(queue.oldest_ready_at),
            "Oldest unacked": age(queue.oldest_unacknowledged_at),
            "Message bodies": bytes(queue.message_bytes),
          }}
        />
      )}
      <QueueBalance queue={queue} />
      <SourceDiscards vhost={queue.vhost} source_type="queue" source={queue.name} />
      {!isSetAsideStore(queue) && (
        <Activity>
          <DepthChart of={queue} isStream={isStream} />
          <RateChart of={queue.message_stats} />
        </Activity>
      )}
      {isStream && <Retention stream={queue} />}
      {!isSetAsideStore(queue) && <DeliverySettings queue={queue} />}
      <Section title="Details">
        <Facts
          of={{
            "Virtual host": <VhostLink name={queue.vhost} />,
            [isReplicated(queue) ? "Leader" : "Node"]: <NodeLink name={queue.node} />,
            Copies: <Copies queue={queue} />,
            "Consumer capacity": !isStream && percent(queue.consumer_capacity),
            "Delivery limit": queue.delivery_limit ?? false,
            "Delayed retry": queue.delayed_retry ?? false,
            ...(queue.deduplication_keys !== undefined && {
              "Deduplication keys": count(queue.deduplication_keys),
              "Duplicates dropped": count(queue.messages_deduplicated),
            }),
            "Ready by priority": Object.keys(queue.messages_by_priority ?? {}).length > 1 && (
              <Pairs of={queue.messages_by_priority} />
            ),
            Memory: bytes(queue.memory),
            Policy: <Name of={queue.policy} to="policies" />,
            "Operator policy": (
              <Name of={queue.operator_policy} to="policies?tab=operator-policies" />
            ),
            "Effective policy": <Pairs of={queue.effective_policy_definition} />,
            Arguments: <Pairs of={queue.arguments} />,
          }}
        />
      </Section>
    </>
  );
}

function Pause({ queue }: { queue: Queue }) {
  const label = queue.paused ? "Resume" : "Pause";
  const dialog = (
    <FormDialog
      title={`${label} this queue?`}
      submit={label}
      done={queue.paused ? "Queue resumed" : "Queue paused"}
      onSubmit={() => send("PUT", `${queuePath(queue)}/${label.toLowerCase()}`, {})}
    >
      {queue.paused ? (
        <p>The queue will deliver its messages to its consumers again, starting at once.</p>
      ) : (
        <p>
          A paused queue delivers nothing. It still accepts messages, and its TTLs and length limits
          still remove them. Consumers stay subscribed and can acknowledge what they hold.
        </p>
      )}
    </FormDialog>
  );
  return <Action label={label} dialog={dialog} />;
}

function Purge({ queue }: { queue: Queue }) {
  return (
    <ConfirmRemoval
      label="Purge"
      title="Purge this queue?"
      done="Queue purged"
      url={`${queuePath(queue)}/contents`}
    >
      <p>
        <strong>
          <Name of={queue.name} />
        </strong>{" "}
        {isSetAsideStore(queue)
          ? "will lose the messages that you may read."
          : "will lose its ready messages, those that wait for a retry, and dead letters that it has not forwarded yet. They are not dead-lettered. Unacknowledged messages remain."}
      </p>
    </ConfirmRemoval>
  );
}

function Delete({ queue }: { queue: Queue }) {
  const remove = async (url: string, values: Values) => {
    await send(
      "DELETE",
      withQuery(url, { "if-empty": values.has("empty"), "if-unused": values.has("unused") }),
    );
    navigate("queues");
  };
  return (
    <ConfirmRemoval
      label="Delete"
      title="Delete this queue?"
      done="Queue deleted"
      url={queuePath(queue)}
      onSubmit={remove}
    >
      <p>
        <strong>
          <Name of={queue.name} />
        </strong>{" "}
        will be permanently deleted with its bindings
        {queue.type === "stream" && ", its tracked offsets"} and its messages. This cancels{" "}
        {amount(queue.consumers, "consumer")}.
      </p>
      {queue.type === "classic" && (
        <div>
          <Check label="Only if it is empty" name="empty" />
          <Check label="Only if it has no consumers" name="unused" />
        </div>
      )}
    </ConfirmRemoval>
  );
}
