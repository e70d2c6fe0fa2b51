// Form fields are uncontrolled: polling cannot disturb them, and `Form` reads them on submission.
import type { ComponentChildren, JSX } from "preact";
import { useId, useState } from "preact/hooks";
import { visible } from "../lib/format";

/** A value, or a value and its label. */
export type Choice = string | [value: string, label: string];

const valueOf = (choice: Choice) => (typeof choice === "string" ? choice : choice[0]);

export function Options({ of }: { of: Choice[] }) {
  return (
    <>
      {of.map((choice) => (
        <option key={valueOf(choice)} value={valueOf(choice)}>
          {visible(typeof choice === "string" ? choice : choice[1])}
        </option>
      ))}
    </>
  );
}

interface Labelled {
  label: string;
  name: string;
  hint?: string;
}

function Field({
  label,
  hint,
  children,
}: Labelled & {
  children: (attributes: { id: string; "aria-describedby"?: string }) => ComponentChildren;
}) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      {children({ id, "aria-describedby": hint && `${id}-hint` })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export function Input(props: Labelled & JSX.IntrinsicElements["input"]) {
  const { label, hint, ...input } = props;
  return (
    <Field {...props}>
      {(ids) => (
        <input autocomplete="off" autocapitalize="off" spellcheck={false} {...ids} {...input} />
      )}
    </Field>
  );
}

/** The name of a new object. With a space at either end, it would look like another name. */
export const NameInput = () => (
  <Input
    label="Name"
    name="name"
    required
    pattern="\S(.*\S)?"
    title="A name must not begin or end with a space."
  />
);

export function TextArea(props: Labelled) {
  return (
    <Field {...props}>
      {(ids) => <textarea {...ids} name={props.name} rows={7} spellcheck={false} />}
    </Field>
  );
}

interface SelectProps extends Labelled {
  choices: Choice[];
  initial?: string;
  required?: boolean;
  onChange?: (value: string) => void;
}

/** The choices may arrive after the first render. */
export function Select(props: SelectProps) {
  const [chosen, choose] = useState(props.initial);
  const values = props.choices.map(valueOf);
  const change = (value: string) => {
    choose(value);
    props.onChange?.(value);
  };
  return (
    <Field {...props}>
      {(ids) => (
        <select
          {...ids}
          name={props.name}
          required={props.required}
          value={values.find((value) => value === chosen) ?? values[0]}
          onChange={(event) => change(event.currentTarget.value)}
        >
          <Options of={props.choices} />
        </select>
      )}
    </Field>
  );
}

export function Check({ label, name, initial }: Labelled & { initial?: boolean }) {
  return (
    <label class="check">
      <input type="checkbox" name={name} defaultChecked={initial} />
      {label}
    </label>
  );
}

export const Row = ({ children }: { children: ComponentChildren }) => (
  <div class="field-row">{children}</div>
);
