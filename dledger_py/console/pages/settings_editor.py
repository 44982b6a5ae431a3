"""The form, preview and change that edit the settings of a topic or a consumer group.

Invariant: only the settings that the preview listed are changed. All others keep their values in
each broker group, even if those values differ or have changed since the preview.
"""

from collections.abc import Mapping, Sequence

from attrs import frozen
from starlette.responses import Response

from dledger_py.admin import PartlyChanged
from dledger_py.admin.costs import plans
from dledger_py.admin.costs.check import Consequence
from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.admin.definitions.stored_settings import StoredSettings
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import reason
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.edited_fields import is_edited, shown_values
from dledger_py.console.pages.forms import Field, Form, require_consent
from dledger_py.console.settings import Setting, common_text, describe_value


@frozen(kw_only=True)
class SettingsEditor:
    """Edits the settings in *table* during one request."""

    ctx: PageRequest
    table: Sequence[Setting]
    stored: StoredSettings
    back: str

    @property
    def form(self) -> Form:
        fields = [field_for(setting, self.stored.by_broker) for setting in self.table]
        shown = shown_values(self.ctx, {field.name: field.initial for field in fields})
        return Form(
            title=f"Settings of {self.stored.name}",
            fields=fields,
            hidden=[("name", self.stored.name), *shown],
            back=self.back,
        )

    async def validate(self) -> dict[str, Settings]:
        """Return the new settings of each broker group, after the brokers have validated them."""
        new = self._new_settings(self._edited())
        if new == self.stored.by_broker:
            raise Rejected("These are the current settings, so there is nothing to change.")
        await definitions.check(self.ctx.viewer.admin, self.stored.plan(new))
        return new

    def preview(
        self, effects: Sequence[str], costs: Sequence[Consequence], warnings: Sequence[str]
    ) -> Response:
        old, edited = self.stored.by_broker, self._edited()
        new = self._new_settings(edited)
        differences = [
            f"“{setting.label}” changes from {before} to {after}."
            for setting in edited
            if (before := describe_value(setting, old)) != (after := describe_value(setting, new))
        ]
        return self.form.preview(
            self.ctx,
            title=f"Change the settings of {self.stored.name}",
            effects=[*differences, *effects, f"The change applies to {', '.join(old)}."],
            costs=costs,
            warnings=warnings,
            button="Save settings",
            extra_fields=[
                *(("edited", setting.key) for setting in edited),
                *((f"from.{setting.key}", describe_value(setting, old)) for setting in edited),
            ],
        )

    async def save(self, action: str, **log_fields: object) -> Response:
        ctx = self.ctx
        edited = [setting for setting in self.table if setting.key in ctx.fields.getlist("edited")]
        try:
            self._require_unchanged(edited)
            plan = self.stored.plan(self._new_settings(edited))
            values = {setting.key: ctx.text(setting.key, "") for setting in edited}
            with ctx.audit_change(action, settings=values, **log_fields):
                await apply_plan(ctx, plan)
        except (Rejected, ClientError) as error:
            return self.form.show(ctx, error)
        return ctx.redirect(self.back, "The settings were saved.")

    def _require_unchanged(self, edited: Sequence[Setting]) -> None:
        """**Raises** Rejected if an edited setting has a value that the preview did not show."""
        for setting in edited:
            current = describe_value(setting, self.stored.by_broker)
            if self.ctx.fields.get(f"from.{setting.key}", current) != current:
                raise Rejected(
                    f"Nothing was saved, because “{setting.label}” has changed to {current} since "
                    "the preview. Preview the change again.",
                    409,
                )

    def _edited(self) -> list[Setting]:
        """Return the settings whose fields no longer have their initial values."""
        return [
            setting
            for setting in self.table
            if setting.key in self.ctx.fields
            and is_edited(self.ctx, setting.key, common_text(setting, self.stored.by_broker) or "")
        ]

    def _new_settings(self, edited: Sequence[Setting]) -> dict[str, Settings]:
        new = dict(self.stored.by_broker)
        for setting in edited:
            text = self.ctx.text(setting.key, "")
            new = {broker: setting.changed(settings, text) for broker, settings in new.items()}
        return new


def field_for(setting: Setting, by_broker: Mapping[str, Settings]) -> Field:
    """Return the field for a setting. *by_broker* is empty for a topic that does not exist yet."""
    text = common_text(setting, by_broker) if by_broker else setting.default
    hint, choices = setting.hint, setting.choices
    if text is None:
        hint = f"currently {describe_value(setting, by_broker)}"
        hint += "" if choices else "; leave it empty to keep that"
    if choices and text not in choices:
        choices = {text or "": text or "Unchanged", **choices}
    return Field(
        name=setting.key, label=setting.label, hint=hint, choices=choices, initial=text or ""
    )


async def apply_plan(ctx: PageRequest, plan: definitions.Plan) -> None:
    """Validate a plan in all broker groups, and then apply it.

    **Raises** PartlyChanged if some of several broker groups may have applied it.
    """
    await definitions.check(ctx.viewer.admin, plan)
    require_consent(ctx, await plans.of_plan(ctx.viewer.admin, plan))
    try:
        await definitions.apply(ctx.viewer.admin, plan)
    except ClientError as error:
        if len(plan.changes) == 1:
            raise
        raise PartlyChanged(f"not every broker group confirmed. {reason(error)}") from error
