ARG PYTHON_IMAGE=python:3.13-slim
FROM ${PYTHON_IMAGE}

ENV PYTHONUNBUFFERED=1 DJANGO_SETTINGS_MODULE=project.settings
WORKDIR /app

# The libraries come first, so that a change of the code changes only the last layer.
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt

COPY . .

USER nobody

# With --preload, the port opens only after the application has loaded.
CMD ["gunicorn", "--bind", ":8000", "--workers", "2", "--preload", "project.wsgi"]
