import { Store } from "./store";

/** A store that survives reloads. The first of `choices` is the default. */
function preference(key: string, choices: string[]): Store<string> {
  const store = new Store(choices[0]!);
  try {
    const saved = localStorage.getItem(key);
    if (saved && choices.includes(saved)) store.set(saved);
    store.subscribe((value) => localStorage.setItem(key, value));
  } catch {
    // Storage is blocked, so the choice lasts until the next reload.
  }
  return store;
}

export const REFRESH_SECONDS = ["5", "10", "30", "60"];
export const refreshSeconds = preference("leveret.refresh", REFRESH_SECONDS);
export const paused = new Store(false);

export const theme = preference("leveret.theme", ["system", "light", "dark"]);
/** The theme in effect: `light` or `dark`. */
export const colorScheme = new Store("light");

const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const system = systemIsDark.matches ? "dark" : "light";
  const scheme = theme.value === "system" ? system : theme.value;
  document.documentElement.dataset.theme = scheme;
  colorScheme.set(scheme);
}

systemIsDark.addEventListener("change", applyTheme);
theme.subscribe(applyTheme);
applyTheme();
