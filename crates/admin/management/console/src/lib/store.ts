import { useLayoutEffect, useState } from "preact/hooks";

/** A global value. Components that call `use` render again when it changes. */
export class Store<T> {
  private listeners = new Set<(value: T) => void>();

  constructor(private current: T) {}

  get value(): T {
    return this.current;
  }

  set(value: T) {
    this.current = value;
    this.listeners.forEach((listener) => listener(value));
  }

  subscribe(listener: (value: T) => void) {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  }

  use(): T {
    const [, update] = useState(this.current);
    useLayoutEffect(() => {
      update(this.current);
      return this.subscribe(update);
    }, [this]);
    return this.current;
  }
}
