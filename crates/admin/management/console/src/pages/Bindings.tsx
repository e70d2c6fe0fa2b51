import type { Binding } from "../api/types";
import { AddBinding, BINDING_COLUMNS } from "../parts/bindings";
import { useScope } from "../parts/links";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";

export function Bindings() {
  const { url, vhostColumn } = useScope("bindings");
  return (
    <Page title="Bindings" actions={<AddBinding />}>
      <Listing<Binding>
        url={url}
        label="bindings"
        named={false}
        columns={[vhostColumn, ...BINDING_COLUMNS]}
      />
    </Page>
  );
}
