/** Outlines on a 16 by 16 grid. */
const ICONS = {
  overview: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  queue: "M2.5 4v8M6 4v8M9.5 4v8M12 6l2 2-2 2",
  exchange: "M2 8h4l4-4.5h4M6 8h8M6 8l4 4.5h4",
  binding: "M6.5 9.5l3-3M7 4.5l1-1a3 3 0 014.5 4.5l-1 1M9 11.5l-1 1A3 3 0 013.5 8l1-1",
  move: "M2.5 3v10M6 8h8M11 5l3 3-3 3",
  discard: "M2.5 4.5h11M6 4.5v-2h4v2M4 4.5l.5 9h7l.5-9M6.75 7v4M9.25 7v4",
  search: "M7 2.5a4.5 4.5 0 100 9 4.5 4.5 0 000-9zM10.3 10.3L14 14",
  shovel: "M11.5 1.5l3 3M13 3L7 9M5 7l4 4-2.5 2.5h-4v-4z",
  connection: "M6 2v3M10 2v3M4 5h8v2.5a4 4 0 01-8 0zM8 11.5V14",
  channel: "M2.5 5h11L11 2.5M13.5 11h-11L5 13.5",
  consumer: "M8 2v7M5 6.5l3 3 3-3M2.5 10v3.5h11V10",
  node: "M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.1M5 11.25h.1",
  journal: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
  refresh: "M13.5 8a5.5 5.5 0 11-1.8-4.1L13.5 5.5M13.5 2.5v3h-3",
  user: "M8 2.5a2.5 2.5 0 100 5 2.5 2.5 0 000-5zM3 13.5c.5-4.5 9.5-4.5 10 0",
  vhost: "M8 2l6 3.5L8 9 2 5.5zM2 9.5L8 13l6-3.5",
  policy: "M8 2l5 1.8V8c0 3-2.5 5-5 6-2.5-1-5-3-5-6V3.8z",
  limit: "M2.8 12.5a6 6 0 1110.4 0M8 9.5l2.5-3",
  file: "M3.5 2h6l3 3v9h-9zM6 8h4M6 11h4",
  code: "M5.5 4.5L2 8l3.5 3.5M10.5 4.5L14 8l-3.5 3.5",
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5h.1",
  pause: "M5.5 3.5v9M10.5 3.5v9",
  play: "M5 3l8 5-8 5z",
  menu: "M2.5 4h11M2.5 8h11M2.5 12h11",
  close: "M4 4l8 8M12 4l-8 8",
  logout: "M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3",
};

export type IconName = keyof typeof ICONS;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
      <path d={ICONS[name]} />
    </svg>
  );
}

export function IconButton({
  icon,
  label,
  onClick,
}: {
  icon: IconName;
  label: string;
  onClick: () => void;
}) {
  return (
    <button type="button" class="quiet square" aria-label={label} title={label} onClick={onClick}>
      <Icon name={icon} />
    </button>
  );
}

export function Logo() {
  return (
    <svg class="logo" viewBox="0 0 32 32" aria-hidden="true">
      <rect width="32" height="32" rx="8" />
      <path d="M15.5 15C11 13 7.5 9 7 5.5c4 .5 8 4 10.2 8.3C15.5 10.5 15 6.5 16 3.5c3 2.5 4.3 6.5 4 10.5 3.5 1 6.5 4.5 6.5 7 0 2.3-3.5 3-6.5 3.2L19 28H9c0-5 2.5-10 6.5-13zM20.5 17.3a1.1 1.1 0 1 0 .01 0z" />
    </svg>
  );
}
