class Router:
    """The archive has only receipts."""

    def db_for_read(self, model, **_):
        return "archive" if model.__name__ == "Receipt" else None

    db_for_write = db_for_read

    def allow_migrate(self, db, _app_label, model_name=None, **_):
        return (db == "archive") == (model_name == "receipt")
