"""Describes the fields of a form, and shows the form and the preview that follows it.

A change has three steps, which share one address. A GET request shows the form. A GET request with
`step=preview` shows what will happen. A POST request makes the change.
"""

from collections.abc import Mapping, Sequence

from attrs import Factory, frozen
from starlette.responses import Response

from dledger_py.admin.costs.check import Consequence, needing_consent
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.errors import describe

Fields = Sequence[tuple[str, str]]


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
        values = {
            field.name: ctx.fields.getlist(field.name) if "step" in ctx.fields else [field.initial]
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
            warnings=warnings,
            fields=[*fields, *extra_fields],
            back=link(ctx.request.scope["path"], **query),
        )


def effects_and_warnings(consequences: Sequence[Consequence]) -> tuple[list[str], list[str]]:
    """Describe the consequences of a change. Those that need the user's consent are warnings."""
    costs = needing_consent(consequences)
    return [str(item) for item in consequences if item not in costs], [*map(str, costs)]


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
    warnings: Sequence[str] = (),
    obstacle: str = "",
    facts: Fields = (),
) -> Response:
    """Show a preview whose button posts *fields*. An *obstacle* replaces the button.

    *facts* describe the object of the change.
    """
    return ctx.show(
        "confirm",
        title=title,
        effects=effects,
        facts=facts,
        obstacle=obstacle,
        warning=" ".join(warnings),
        is_dangerous=bool(warnings),
        button=button,
        fields=list(fields),
        back=back,
    )
