"""Describes the fields of a form, and shows the form and the preview that follows it.

A change has three steps, which share one address. A GET request shows the form. A GET request with
`step=preview` shows what will happen. A POST request makes the change.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from attrs import Factory, frozen
from starlette.responses import Response

from dledger_py.admin.costs.check import Consequence, needing_consent
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.errors import describe

Fields = Sequence[tuple[str, str]]

_CONSENT: Final = "accepts_costs"


@frozen(kw_only=True)
class Field:
    """One control of a form."""

    name: str
    label: str
    hint: str = ""
    choices: Mapping[str, str] = Factory(dict)
    """The label of each permitted value. A field without choices accepts a line of text."""
    is_multiple: bool = False
    """Whether the user may select several choices."""
    initial: str = ""
    """The value of a new form. Several choices are separated by spaces."""

    @property
    def values(self) -> list[str]:
        return self.initial.split() if self.is_multiple else [self.initial]


@frozen(kw_only=True)
class Form:
    """A form whose submission leads to a preview."""

    title: str
    fields: Sequence[Field]
    hidden: Fields = ()
    back: str

    def show(self, ctx: PageRequest, error: Exception | None = None) -> Response:
        """Show the form. If it has been submitted, show the user's input and the *error*."""
        status, problem = describe(ctx, error) if error else (200, "")
        # Brokers name a setting by its key in the protocol, such as `retryMaxTimes`.
        keys = {f.name: f.label for f in self.fields if not re.fullmatch("[a-z]+", f.name)}
        problem = with_labels(problem, keys)
        values = {
            field.name: ctx.fields.getlist(field.name) if "step" in ctx.fields else field.values
            for field in self.fields
        }
        return ctx.show("form", status, form=self, values=values, problem=problem)

    def preview(
        self,
        ctx: PageRequest,
        *,
        title: str,
        effects: Sequence[str],
        button: str,
        costs: Sequence[Consequence] = (),
        warnings: Sequence[str] = (),
        extra_fields: Fields = (),
    ) -> Response:
        """Show the preview of the submitted form. Cancelling it returns to the filled-in form."""
        submitted = [
            (field.name, value) for field in self.fields for value in ctx.fields.getlist(field.name)
        ]
        fields = [*self.hidden, *submitted, ("step", "edit")]
        query = {name: [value for key, value in fields if key == name] for name, _ in fields}
        return confirm(
            ctx,
            title=title,
            effects=effects,
            button=button,
            costs=costs,
            warnings=warnings,
            fields=[*fields, *extra_fields],
            back=link(ctx.request.scope["path"], **query),
        )


def with_labels(problem: str, labels: Mapping[str, str]) -> str:
    """Replace the technical names in an error message with the labels of their fields."""
    for name, label in labels.items():
        problem = re.sub(rf"(?<![\w.“])'?{re.escape(name)}(?:'(?![\w.]))?", f"“{label}”", problem)
    return problem


def harmless_effects(consequences: Sequence[Consequence]) -> list[str]:
    """Describe the consequences of a change that do not need the user's consent."""
    return [str(item) for item in consequences if not item.needs_consent]


def consent_fields(consequences: Sequence[Consequence]) -> Fields:
    """Return the fields with which a preview records that it has shown a cost."""
    return [(_CONSENT, "yes")] if needing_consent(consequences) else []


def require_consent(ctx: PageRequest, consequences: Sequence[Consequence]) -> None:
    """**Raises** Rejected if a change has a cost now, although its preview showed none."""
    if _CONSENT not in ctx.fields and (costs := needing_consent(consequences)):
        text = " ".join(map(str, costs))
        raise Rejected(
            f"Nothing was changed, because the preview did not show this: {text} Preview the "
            "change again.",
            409,
        )


def wants_preview(ctx: PageRequest) -> bool:
    return ctx.fields.get("step") == "preview"


def confirm(
    ctx: PageRequest,
    *,
    title: str,
    effects: Sequence[str],
    button: str,
    fields: Fields,
    back: str,
    costs: Sequence[Consequence] = (),
    warnings: Sequence[str] = (),
    obstacle: str = "",
    facts: Fields = (),
) -> Response:
    """Show a preview whose button posts *fields*. An *obstacle* replaces the button.

    Those *costs* that need consent are shown as warnings, and the button gives that consent.
    *facts* describe the object of the change.
    """
    warnings = [*dict.fromkeys(map(str, needing_consent(costs))), *warnings]
    return ctx.show(
        "confirm",
        title=title,
        effects=effects,
        facts=facts,
        obstacle=obstacle,
        warning=" ".join(warnings),
        is_dangerous=bool(warnings),
        button=button,
        fields=[*fields, *consent_fields(costs)],
        back=back,
    )
