// Shapes that several of the generated types share.

import type { PageCounts } from "./types";

export type Table = Record<string, unknown>;

export interface Paged<T> extends PageCounts {
  items: T[];
}

export interface Scoped {
  vhost: string;
  name: string;
}
