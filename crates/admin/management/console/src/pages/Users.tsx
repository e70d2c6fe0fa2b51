import { exists, request, send, session } from "../api/client";
import { useResource } from "../api/resource";
import type { User } from "../api/types";
import { yesNo } from "../lib/format";
import { navigate, path } from "../lib/router";
import { UserLink } from "../parts/links";
import { GrantAccess, Permissions } from "../parts/Permissions";
import { Action, Confirm, FormDialog, openDialog } from "../ui/dialog";
import { Check, Input, NameInput } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Badges, Name, Status } from "../ui/text";

const TAGS = {
  management: "uses the console and the HTTP API in its virtual hosts",
  policymaker: "also sets policies and shovels",
  monitoring: "also sees all nodes and clients",
  administrator: "does everything",
};

export function Users() {
  const permissions = useResource<{ user: string; vhost: string }[]>("permissions").data;
  const access = ({ name }: User) => {
    const vhosts = permissions?.filter(({ user }) => user === name).map(({ vhost }) => vhost);
    return vhosts?.length === 0 ? <Status tone="warn">No access</Status> : <Badges of={vhosts} />;
  };
  return (
    <Page title="Users" actions={<Action label="Add user" kind="primary" dialog={<Edit />} />}>
      <Listing<User>
        url="users"
        label="users"
        columns={[
          { title: "Name", sort: "name", cell: (user) => <UserLink name={user.name} /> },
          { title: "Tags", search: ["tags"], cell: (user) => <Badges of={user.tags} /> },
          { title: "Virtual hosts", cell: access },
          { title: "Has a password", cell: (user) => yesNo(user.password_hash !== "") },
        ]}
      />
    </Page>
  );
}

export function UserPage({ name }: { name: string }) {
  const resource = useResource<User>(path`users/${name}`);
  const user = resource.data;
  return (
    <Page
      title={name}
      parent={["Users", "users"]}
      subtitle={user && <Badges of={user.tags} />}
      actions={
        user && (
          <>
            <Delete name={name} />
            <Action label="Edit user" dialog={<Edit user={user} />} />
          </>
        )
      }
    >
      <Loaded from={resource}>{() => <Permissions user={name} />}</Loaded>
    </Page>
  );
}

/** Throws if `name` is the last administrator who can log in. */
async function keepAdministrator(name: string) {
  const users: User[] = await (await request("users?columns=name,tags,password_hash")).json();
  const administrators = users.filter(
    (user) => user.tags.includes("administrator") && (user.name === name || user.password_hash),
  );
  if (administrators.length === 1 && administrators[0]!.name === name)
    throw new Error("This is the only administrator. Add another one first, or use leveretctl.");
}

function Edit({ user }: { user?: User }) {
  const save = async (values: Values) => {
    const url = path`users/${user?.name ?? values.text("name")}`;
    // PUT would silently replace the password and tags of an existing user.
    if (!user && (await exists(url))) throw new Error("A user with this name already exists.");
    const password = values.text("password");
    if (password !== values.text("repeated")) throw new Error("The passwords differ.");
    // The hash is read again, because the password may have changed since the page was loaded.
    const kept: User | undefined =
      user && !password ? await (await request(url)).json() : undefined;
    const credentials = kept
      ? { password_hash: kept.password_hash, hashing_algorithm: kept.hashing_algorithm }
      : { password };
    const others = user?.tags.filter((tag) => !Object.hasOwn(TAGS, tag)) ?? [];
    const tags = [...Object.keys(TAGS).filter((tag) => values.has(tag)), ...others];
    if (user && !tags.includes("administrator")) await keepAdministrator(user.name);
    await send("PUT", url, { ...credentials, tags });
    if (user) return;
    navigate(url);
    openDialog(<GrantAccess user={values.text("name")} />);
  };
  return (
    <FormDialog
      title={user ? "Edit user" : "Add a user"}
      submit="Save"
      done="User saved"
      onSubmit={save}
    >
      {!user && <NameInput />}
      <Input
        label="Password"
        name="password"
        type="password"
        autocomplete="new-password"
        hint={
          user
            ? "Leave empty to keep the current password."
            : "Leave empty to disable password login."
        }
      />
      <Input label="Repeat password" name="repeated" type="password" autocomplete="new-password" />
      <div role="group" aria-label="Tags" class="tags">
        {Object.entries(TAGS).map(([tag, meaning]) => (
          <Check label={`${tag}: ${meaning}`} name={tag} initial={user?.tags.includes(tag)} />
        ))}
        <small>An application that only uses AMQP needs no tag.</small>
      </div>
    </FormDialog>
  );
}

function Delete({ name }: { name: string }) {
  return (
    <Confirm
      label="Delete"
      title="Delete this user?"
      done="User deleted"
      onSubmit={async () => {
        await keepAdministrator(name);
        await send("DELETE", path`users/${name}`);
        navigate("users");
      }}
    >
      <p>
        <strong>
          <Name of={name} />
        </strong>{" "}
        will be deleted with all permissions and limits, and the user's connections will be closed.
        {name === session.value?.name && (
          <strong> This is your own account. You will be logged out.</strong>
        )}
      </p>
    </Confirm>
  );
}
