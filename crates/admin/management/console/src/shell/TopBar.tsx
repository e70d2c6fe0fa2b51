import { refreshAll } from "../api/resource";
import { paused, REFRESH_SECONDS, refreshSeconds } from "../lib/preferences";
import { setParams, useParam } from "../lib/router";
import { ProblemCount } from "../parts/Problems";
import { useNames } from "../parts/selects";
import { Options } from "../ui/fields";
import { Icon, IconButton } from "../ui/Icon";
import { Status } from "../ui/text";

export function TopBar({ menuOpen, toggleMenu }: { menuOpen: boolean; toggleMenu: () => void }) {
  const vhost = useParam("vhost");
  const vhosts = new Set([...useNames("vhosts"), vhost].filter(Boolean));
  const isPaused = paused.use();
  const seconds = refreshSeconds.use();
  return (
    <header class="topbar">
      <button
        class="quiet square menu"
        aria-label="Menu"
        aria-controls="navigation"
        aria-expanded={menuOpen}
        onClick={toggleMenu}
      >
        <Icon name="menu" />
      </button>
      <select
        aria-label="Selected virtual host"
        value={vhost}
        onChange={(event) => setParams({ vhost: event.currentTarget.value, page: "" })}
      >
        <Options of={[["", "All virtual hosts"], ...vhosts]} />
      </select>
      <ProblemCount />
      <div class="actions">
        {isPaused ? (
          <Status tone="warn">Paused</Status>
        ) : (
          <select
            class="quiet"
            aria-label="Refresh interval"
            value={seconds}
            onChange={(event) => refreshSeconds.set(event.currentTarget.value)}
          >
            <Options of={REFRESH_SECONDS.map((value) => [value, `Every ${value} s`])} />
          </select>
        )}
        <IconButton
          icon={isPaused ? "play" : "pause"}
          label={isPaused ? "Resume updates" : "Pause updates"}
          onClick={() => paused.set(!isPaused)}
        />
        <IconButton icon="refresh" label="Refresh now" onClick={refreshAll} />
      </div>
    </header>
  );
}
