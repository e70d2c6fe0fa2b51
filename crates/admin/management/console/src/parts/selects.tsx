import { useResource } from "../api/resource";
import { useParam } from "../lib/router";
import { Select } from "../ui/fields";

/** The names in a small collection. */
export function useNames(collection: "vhosts" | "users" | "nodes"): string[] {
  const { data = [] } = useResource<{ name: string }[]>(`${collection}?columns=name`, {
    poll: false,
  });
  return data.map((item) => item.name);
}

export function VhostSelect() {
  return (
    <Select
      label="Virtual host"
      name="vhost"
      required
      choices={useNames("vhosts")}
      initial={useParam("vhost")}
    />
  );
}

export function UserSelect() {
  return <Select label="User" name="user" required choices={useNames("users")} />;
}

export function NodeSelect({ except = [] }: { except?: string[] }) {
  const choices = useNames("nodes").filter((node) => !except.includes(node));
  return (
    <Select
      label="Node"
      name="node"
      required
      choices={choices}
      hint={choices.length ? undefined : "No other node is available."}
    />
  );
}
