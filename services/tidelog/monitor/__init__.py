"""`tidelog monitor`: the dashboard and the HTTP API, as one ASGI application.

| module | content |
|---|---|
| `app` | `monitor_app`, which puts everything together |
| `access`, `signing`, `sessions` | who may do what; cookies and links; which sessions have ended |
| `gate`, `limits`, `proxies` | what each request passes first |
| `page`, `pages/`, `templates/`, `static/` | how pages work; the pages |
| `arguments`, `json_markup` | the arguments of jobs in lists, and the search for them; whole payloads |
| `drawing`, `graph` | the geometry of charts and of workflows |
| `live`, `streams` | live updates; how many streams there may be, and when they end |
| `operations`, `actions` | sending commands for users; the forms that do it |
| `api/`, `visible` | the HTTP API; what it leaves out for whom |
| `mcp`, `tools` | the same operations as tools for assistants |
| `connections`, `problems`, `serving` | log, engines and Postgres; errors; the server |

**A page** is a function that returns the variables of a template, and a template that extends `layout.html`:

```python
@page("/queues/{queue}", "queue.html")
async def queue(page: Page) -> Variables:
    projection = await page.connections.projection()
    filters = JobFilter(queue=page.request.path_params["queue"])
    return {"found": projection.read(jobs.page, filters)}
```

Add its module to `pages/__init__.py`. It needs the scope `view` for the queue that its path or query names,
or else for all queues. Other scopes are an argument of `@page`. To report an error, raise a `Problem`. Errors
of Postgres and of the log need no handling.

**A slow query** shall not keep the rest of the page away. So return the query without `await`, and put what
shows its result into a `part` of the template. If the query took too long, the part says so:

```jinja
{% call part("the jobs") %}{{ job_table(page, found.jobs) }}{% endcall %}
```

**An empty list** may only mean that Postgres is behind. So put the text that says so into
`{% call page.empty_state() %}`.

**Live updates** need no code. The browser gets the block `content` again when Postgres has changed, at most
once a second, and changes only what differs. So give each row an `id`. One rendering serves everybody with
the same address and permissions: do not show there who is signed in.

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
