import { useResource } from "../api/resource";
import type { DiscardGroup, RecentDiscards } from "../api/types";
import { count } from "../lib/format";
import { setParams, useParam, withQuery } from "../lib/router";
import {
  DiscardedMessages,
  discardsUrl,
  discardTitle,
  MissingNodes,
  REASONS,
  seriesId,
  SeriesTable,
} from "../parts/discards";
import { useScope } from "../parts/links";
import { Options, type Choice } from "../ui/fields";
import { Page } from "../ui/layout";
import { Filter } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";

const MESSAGES = 100;
const REASON_CHOICES = [...REASONS].map(([reason, [title]]): Choice => [reason, title]);

export function Discards() {
  const vhost = useParam("vhost");
  const reason = useParam("reason");
  const filter = useParam("q").toLowerCase();
  const open = useParam("open");
  const { url } = useScope("discards");
  const discards = useResource<RecentDiscards>(withQuery(url, { reason, count: "0" }));
  const opened = discards.data?.series.find((series) => seriesId(series) === open);
  // Loaded here, because a row is mounted again when it moves.
  const messages = useResource<RecentDiscards>(
    opened && withQuery(discardsUrl(opened, MESSAGES), { reason: opened.reason }),
  );
  const detail = (row: DiscardGroup) =>
    row === opened && (
      <Loaded from={messages.pending ? {} : messages}>
        {({ series: [series] }) => series && <DiscardedMessages of={series} />}
      </Loaded>
    );
  const matches = (row: DiscardGroup) =>
    [row.source, row.vhost, row.reason, discardTitle(row.reason)].some((text) =>
      text.toLowerCase().includes(filter),
    );
  return (
    <Page
      title="Discards"
      subtitle="Messages that the broker has recently dropped, refused or returned. A node remembers them until it stops."
    >
      <div class="listing">
        <div class="toolbar">
          <Filter label="Filter discards" />
          <select
            aria-label="Reason"
            value={reason}
            onChange={(event) => setParams({ reason: event.currentTarget.value })}
          >
            <Options of={[["", "All reasons"], ...REASON_CHOICES]} />
          </select>
        </div>
        <Loaded from={discards}>
          {(data) => (
            <>
              <MissingNodes of={data} />
              <SeriesTable
                vhost={vhost}
                series={data.series.filter(matches)}
                hint={
                  filter || reason
                    ? "Nothing matches the filter."
                    : "A dead-lettered message is not a discard; look for it in the target queue."
                }
                detail={detail}
                disclosure={{ open, setOpen: (open) => setParams({ open }) }}
              />
              {data.omitted > 0 && (
                <small>
                  Older rows that are neither shown nor filtered: {count(data.omitted)}. Select a
                  reason or a virtual host, or open the page of the queue or exchange.
                </small>
              )}
            </>
          )}
        </Loaded>
      </div>
    </Page>
  );
}
