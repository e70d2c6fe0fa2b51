import { session } from "../api/client";
import { useResource } from "../api/resource";
import { can, logOut } from "../api/session";
import { theme } from "../lib/preferences";
import { href, route } from "../lib/router";
import { Options } from "../ui/fields";
import { Icon, IconButton, Logo } from "../ui/Icon";
import { Name } from "../ui/text";
import { NAVIGATION } from "./routes";

export function Sidebar() {
  const section = route.use().page.split("/")[0];
  const cluster = useResource<{ name: string }>("cluster-name", { poll: false });
  return (
    <nav class="sidebar" id="navigation" aria-label="Main">
      <a class="brand" href={href("")}>
        <Logo />
        <span>
          <strong>Leveret</strong>
          <small>
            <Name of={cluster.data?.name} />
          </small>
        </span>
      </a>
      {NAVIGATION.map(({ title, items }) => {
        const allowed = items.filter((item) => can(item.tag ?? "management"));
        return (
          allowed.length > 0 && (
            <div class="group">
              {title && <span class="group-title">{title}</span>}
              {allowed.map(({ pattern, label, icon }) => (
                <a href={href(pattern)} aria-current={pattern === section && "page"}>
                  <Icon name={icon} />
                  {label}
                </a>
              ))}
            </div>
          )
        );
      })}
      <div class="group">
        <a href="docs/README.html">
          <Icon name="file" />
          Manual
        </a>
      </div>
      <div class="account">
        <Name of={session.value?.name} />
        <select
          class="quiet"
          aria-label="Theme"
          value={theme.use()}
          onChange={(event) => theme.set(event.currentTarget.value)}
        >
          <Options
            of={[
              ["system", "System"],
              ["light", "Light"],
              ["dark", "Dark"],
            ]}
          />
        </select>
        <IconButton icon="logout" label="Log out" onClick={logOut} />
      </div>
    </nav>
  );
}
