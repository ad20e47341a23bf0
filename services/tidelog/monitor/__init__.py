"""Owns: `tidelog monitor`: the dashboard, the HTTP API and the MCP tools, as one ASGI application.
May use: `admin`, `observer`, `client`, `explain`, and the tables.
Start at: `app.py`, then `operations.py`.

**A page** is a function that returns the variables of a template, and a template that extends `layout.html`:

```python
@page("/queues/{queue}", "queue.html")
async def queue(page: Page) -> Variables:
    projection = await page.connections.tables(Writes.NONE)
    filters = JobFilter(queue=page.request.path_params["queue"])
    return {"found": projection.read(jobs.page, filters)}
```

Add its module to `pages/__init__.py`. It needs the scope `view` for the queue that its path or query names,
or else for all queues. Other scopes are an argument of `@page`. To report an error, raise a `Problem`. Errors
of Postgres and of the log need no handling.

**A slow query** must not hold up the rest of the page. So return the query without `await`, and put what
shows its result into a `part` of the template. If the query took too long, the part says so:

```jinja
{% call part("the jobs") %}{{ job_table(page, found.jobs) }}{% endcall %}
```

**An empty list** may only mean that Postgres is behind. So put the text that says so into
`{% call page.empty_state() %}`.

**Live updates** need no code. The browser gets the block `content` again when Postgres has changed, at most
once a second, and changes only what differs. So give each row an `id`. One rendering serves everybody with
the same address and permissions: do not show there who is signed in. A form that is being edited, a ticked
box and an open question stay as they are, with the version that they refer to.

**A fragment** is a page whose template does not extend `layout.html`, with `interval=None`. Another page
loads it: `<div id="…" hx-get="{{ page.url('/…') }}" hx-trigger="load" hx-morph-skip>`.

**An action** is a form that sends a command. The macro `action` writes it, with its CSRF token:

```jinja
{% from "macros.html" import action %}
{{ action(page, "requeue", "Requeue", job_id=job.job_id, if_version=job.version) }}
```

Then the same page is shown again, with the result, and with the state after it. With `if_version` nothing
happens if the job has changed since the user saw it. For forms that do more than one command, declare an
`@action`.

**Styles and scripts** are in `static/`. The content security policy forbids `style=`, `onclick=`, `hx-on` and
`js:`.
"""
