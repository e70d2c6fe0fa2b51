import { render } from "preact";
import "uplot/dist/uPlot.min.css";
import { App } from "./shell/App";
import "./styles/tokens.css";
import "./styles/shell.css";
import "./styles/controls.css";
import "./styles/content.css";

render(<App />, document.getElementById("app")!);
