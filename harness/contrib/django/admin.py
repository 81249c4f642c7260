"""Dead letters in Django's admin. Every read and action goes through `Admin`, as in the console.

Every web process imports this module, so the views import what they need on first use.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial, wraps
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import path, re_path
from django.views.decorators.http import require_POST

from harness.contrib.django.models import DeadLetter
from harness.contrib.django.project import get_harness
from harness.core.errors import ConfigError, HarnessError, Refused
from harness.runtime import Runtime
lazy from harness.contrib.django.forms import ActionForm, BulkForm, FilterForm
lazy from harness.db.errors import DatabaseUnavailable
lazy from harness.ops.access.identity import HIGHEST, Identity, Permission
lazy from harness.ops.access.masking import import_task_modules
lazy from harness.ops.admin import Admin
lazy from harness.ops.errors import Forbidden, NotFound, QueryTimeout
lazy from harness.ops.letters.bulk import MAX_BULK
lazy from harness.ops.letters.bulk_queries import BulkRequest
lazy from harness.ops.request import DEFAULT_RATE, DEFAULT_STOP_AFTER
lazy from harness.store.dead_letter_search import Filter
lazy from harness.store.dead_letters import Destination

_PERMISSIONS = ("view", "view_payload", "replay", "discard", "bulk")


@cache
def _import_tasks(harness: Runtime) -> None:
    """Register the tasks that a worker would know, once."""
    import_task_modules(harness)
    harness.define_builtin_jobs()


class DeadLetterAdmin(admin.ModelAdmin):
    """List, show, replay and discard dead letters. Override `get_identity` to restrict users to their tenants."""

    list_per_page = 50

    def get_identity(self, request: Any) -> Identity:
        """Map the user's Django permissions to an identity.

        Args:
            request: The admin's request, with an authenticated user.

        Returns:
            An identity for all tenants. Its clearance is 3 for a superuser and 0 otherwise.
        """
        user = request.user
        granted = {Permission(name) for name in _PERMISSIONS if user.has_perm(f"harness.{name}_deadletter")}
        clearance = HIGHEST if getattr(user, "is_superuser", False) else 0
        return Identity(str(user.get_username()), frozenset({*granted, Permission.platform}), None, clearance)

    def has_view_permission(self, request: Any, obj: Any = None) -> bool:
        return bool(request.user.is_authenticated) and self.get_identity(request).may(Permission.view)

    def has_add_permission(self, request: Any, obj: Any = None) -> bool:
        return False

    has_change_permission = has_delete_permission = has_add_permission
    has_module_permission = has_view_permission

    def get_urls(self) -> list[Any]:
        return [
            path("", self._wrap(self._list), name="harness_deadletter_changelist"),
            path("action/", require_POST(self._wrap(self._action)), name="harness_deadletter_action"),
            path("bulk/", require_POST(self._wrap(self._bulk)), name="harness_deadletter_bulk"),
            re_path(r"^([0-9]{1,18})/change/$", self._wrap(self._detail), name="harness_deadletter_change"),
        ]

    def _wrap(self, view: Callable[..., Any]) -> Any:
        """Require an admin login, pass the user's `Admin` to `view`, and translate its errors."""

        @wraps(view)
        def wrapper(request: Any, *args: str) -> Any:
            try:
                service = Admin(get_harness(), self.get_identity(request))
                service.require(Permission.view)
                _import_tasks(service.harness)
                return view(request, service, *args)
            except Forbidden as error:
                raise PermissionDenied(str(error)) from error
            except NotFound as error:
                raise Http404(str(error)) from error
            except (ConfigError, DatabaseUnavailable, QueryTimeout) as error:
                messages.error(request, str(error))
                return self._render(request, "base", "Dead letters are unavailable", status=503)

        return self.admin_site.admin_view(wrapper)

    def _list(self, request: Any, service: Admin) -> Any:
        query = request.GET.copy()
        query.setdefault("status", "pending_review")
        form = FilterForm(query.copy())
        page = None
        if form.is_valid():
            page = service.letters.find(form.to_filter(), limit=self.list_per_page, before=form.cleaned_data["before"])
        query.pop("before", None)
        pending = [f"{row.id}:{row.replays}" for row in (page.rows if page else ()) if row.status == "pending_review"]
        context = {"form": form, "page": page, "query": query.urlencode(), "pending": " ".join(pending)}
        has_more = page is not None and bool(pending) and (page.truncated or page.total > len(page.rows))
        return self._render(
            request, "list", "Dead letters", can_bulk=has_more and service.identity.may(Permission.bulk), **context
        )

    def _detail(self, request: Any, service: Admin, letter_id: str) -> Any:
        details = service.letters.get(int(letter_id))
        arguments = details.row.arguments and json.dumps(details.row.arguments, indent=2, ensure_ascii=False)
        return self._render(request, "detail", f"Dead letter {letter_id}", details=details, arguments=arguments)

    def _action(self, request: Any, service: Admin) -> Any:
        """Ask for confirmation, then replay or discard each selected dead letter."""
        form = ActionForm(request.POST)
        back = redirect(f"{self.admin_site.name}:harness_deadletter_changelist")
        if not form.is_valid():
            messages.error(request, " ".join(error for errors in form.errors.values() for error in errors))
            return back
        action, selected, reason = (form.cleaned_data[name] for name in ("action", "selected", "reason"))
        service.require(Permission(action))
        letters = [service.letters.get(letter_id, payload=False) for letter_id in selected]
        if "confirm" not in request.POST:
            preview = service.bulk.preview(action, Filter(ids=tuple(selected)))
            context = {"form": form, "action": action, "letters": letters, "preview": preview}
            context["overtakes"] = action == "replay" and service.letters.would_overtake(preview.ids)
            return self._render(request, "confirm", f"{action.title()} these dead letters?", **context)
        to = Destination(current_limits=form.cleaned_data["current_limits"])
        stated = {name: form.cleaned_data[name] for name in ("rerun_finished", "no_effect", "out_of_order")}
        replay = partial(service.review.replay, to=to, **stated)
        run: Callable[..., object] = replay if action == "replay" else service.review.discard
        for letter_id in service.letters.sort_for_replay(list(selected)):
            try:
                result = run(letter_id, reason if action == "discard" else reason or None, seen=selected[letter_id])
            except DatabaseUnavailable:
                raise
            except HarnessError as error:
                messages.error(request, f"Dead letter {letter_id}: {error}")
            else:
                messages.success(request, f"Dead letter {letter_id}: {str(result).replace('_', ' ')}.")
        return back

    def _bulk(self, request: Any, service: Admin) -> Any:
        """Ask for confirmation, then start a bulk operation on every pending dead letter that matches the filter."""
        filters = FilterForm(request.GET)
        form = BulkForm(request.POST)
        back = redirect(f"{self.admin_site.name}:harness_deadletter_changelist")
        if not (filters.is_valid() and form.is_valid()) or request.GET.keys() - filters.fields.keys():
            messages.error(request, "The filter or the form is invalid. Nothing was done.")
            return back
        given = form.cleaned_data
        action, seen = given["action"], given["seen"]
        which = replace(filters.to_filter(), newest=given["newest"])
        if "confirm" not in request.POST or seen is None:
            preview = service.narrowed(Permission(action), Permission.bulk).bulk.preview(action, which)
            return self._render(request, "bulk", f"{action.title()} all that match?", action=action, preview=preview)
        wanted = BulkRequest(action, given["reason"] or None)
        if action == "replay":
            wanted = replace(
                wanted, rate=DEFAULT_RATE, stop_after=DEFAULT_STOP_AFTER, current_limits=given["current_limits"]
            )
        try:
            service.bulk.start(
                wanted,
                which,
                expect=seen,
                limit=MAX_BULK,
                seen_stamp=given["stamp"],
                rerun_finished=given["rerun_finished"],
            )
        except Refused as error:
            messages.error(request, str(error))
        else:
            messages.success(request, f"The watch process will {action} {seen:,} dead letters.")
        return back

    def _render(self, request: Any, template: str, title: str, status: int = 200, **context: Any) -> Any:
        request.current_app = self.admin_site.name
        identity = self.get_identity(request)
        actions = [action for action in ("replay", "discard") if identity.may(Permission(action))]
        context |= self.admin_site.each_context(request) | {"title": title, "opts": self.opts, "actions": actions}
        return TemplateResponse(request, f"admin/harness/{template}.html", context, status=status)


admin.site.register(DeadLetter, DeadLetterAdmin)
